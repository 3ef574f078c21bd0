#!/usr/bin/env bash
# Installs each version of tiflow into its own directory, and switches between them. With a role, it then lets
# tiflow/cli/install set up the machine's services. See `install.sh --help`.
#
#   PREFIX/versions/VERSION   a virtual environment; it is complete if it has the file .installed
#                             (a version that is built again is named VERSION-2, VERSION-3 and so on)
#   PREFIX/current            link to the version that new processes use
#   PREFIX/current/client     contains the wheel of tiflow-client, for the environments of apps
#   PREFIX/previous           link to the version that `rollback` returns to
set -euo pipefail
shopt -s nullglob
umask 022 # masters, executors and tasks have different users

SELF=$(readlink -f "${BASH_SOURCE[0]}")
HERE=$(dirname "$SELF")
CHECKOUT=$HERE/../..
PREFIX=/opt/tiflow PYTHON=python3 ROLE='' DRY_RUN='' UNFINISHED='' SCRATCH='' SOFTWARE=''
HAS_CHOSEN_PYTHON='' DELETE_DATA='' YES=''
SETUP=() # the options for tiflow/cli/install
trap 'rm -rf "$UNFINISHED" "$SCRATCH"' EXIT
# Each version has a copy of this script, which manages the installation that it is part of.
[ ! -e "$HERE/.installed" ] || PREFIX=$(dirname "$(dirname "$HERE")")

usage() {
    cat <<USAGE
Usage: install.sh ROLE [OPTION...]
       install.sh [OPTION...] [COMMAND]

With a role, install this release or checkout, and set up and start its systemd services. The command is safe to
repeat, and keeps your data and settings. To upgrade a machine, repeat the command from a newer release.

  --single            a server with one master and one executor
  --masters A,B,C     the first of three masters, with an executor; also grows a single server
  --join FILE         a further master, with an executor; --masters writes FILE
  --executor A,B,C    an executor for these masters; asks for a token, unless you add --token-file FILE
                      (a reusable token also needs --name NAME and --ca-path FILE); a token that was
                      created with --project binds the executor, which needs a machine without a master
  --replace-master A,B,C
                      a master in place of a lost one; list the remaining masters and this machine. It needs the
                      cluster's keys in ~/tiflow-keys, or in --keys DIR
  --upgrade           the services that this machine already runs

  --address HOST      permanent address of this machine (default: the address of its default route)
  --task-user NAME    run the tasks of the project "default" as this account; without a role, implies --upgrade
  --backup-to URL     send the backups to this place, such as s3://bucket/tiflow, with the credentials in
                      /etc/tiflow/master.env; without a role, implies --upgrade
  --restore FROM      with --single, restore this backup, or the newest one at this URL, with the saved keys
  --allow-loss        restore it even if data or keys are missing
  --dry-run           only show the steps

Without a role, manage only the software. Running processes keep their version until they are restarted.

  (no command)      install this release or checkout, and make it current; a release needs no network
  WHEEL             install this file and make it current; download the dependencies in requirements.lock, which must
                    be in the directory of the wheel or in its parent
  rollback          make the previous version current
  use VERSION       make an installed version current
  list              list the installed versions, and the processes that run them
  remove VERSION    remove a version that is not current and not running
  prune             remove all versions that are not current, previous or running
  uninstall         stop and remove the services and the software; keep the data and the settings, unless you add
                    --delete-data; ask first if other masters need this one for their majority, unless you add --yes

  --prefix DIR      directory of the installation (default: $PREFIX)
  --python PROGRAM  Python 3.11 or newer (default: python3); an installed version is built again with it

The packages in PREFIX/extra-requirements.txt, if it exists, are installed with each new version.
To give an app's environment the light client, run its "pip install PREFIX/current/client/*.whl".
USAGE
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# Prints the version that the link $1 (current or previous) points at, or nothing.
linked() {
    basename "$(readlink "$PREFIX/$1")"
}

# Points the link $1 at the version $2. The rename is atomic, so the link is never missing.
link() {
    ln -sfn "versions/$2" "$PREFIX/.link"
    mv -T "$PREFIX/.link" "$PREFIX/$1"
    sync "$PREFIX"
}

# Prints all versions that have a directory, oldest first.
versions() {
    local directory
    for directory in "$PREFIX"/versions/*/; do basename "$directory"; done | sort -V
}

is_complete() {
    [ -e "$PREFIX/versions/$1/.installed" ]
}

# An upgrade of the operating system can take away the interpreter of a version, or a library that it needs.
starts() {
    local directory=$PREFIX/versions/$1
    "$directory/bin/tiflow" --version &>/dev/null && "$directory/bin/python" -I - &>/dev/null <<'PYTHON'
import importlib, os, tiflow

for service in ("master", "exec"):
    if os.path.exists(f"{tiflow.__path__[0]}/{service}/main.py"):
        importlib.import_module(f"tiflow.{service}.main")
PYTHON
}

# Prints the path of the Python $1 without links. An upgrade may point a link such as python3 at another version.
real_python() {
    "$1" -I -c 'import os, sys; print(os.path.realpath(sys.executable))'
}

has_chosen_python() {
    [ -z "$HAS_CHOSEN_PYTHON" ] || [ "$(real_python "$PREFIX/versions/$1/bin/python")" = "$(real_python "$PYTHON")" ]
}

# Prints the name of a usable build of the version $1, or else a name for a new build. A build is never repaired in
# place, because processes may still run from it, and because the new build may fail.
choose_build() {
    local name number=1
    for name in $({ linked current && versions; } | awk '!seen[$0]++'); do
        if [ "${name%-*}" = "$1" ] && is_complete "$name" && starts "$name" && has_chosen_python "$name"; then
            echo "$name"
            return
        fi
    done
    name=$1
    while is_complete "$name"; do name=$1-$((++number)); done
    echo "$name"
}

need_start() {
    starts "$1" || fail "version $1 does not start; run the install.sh of its release or checkout, which repairs it"
}

# Prints the ids of the processes that were started from the version $1, or have loaded one of its libraries.
processes() {
    local directory=$PREFIX/versions/$1
    local files=(/proc/[0-9]*/{cmdline,maps}) # listed first, so that grep does not find itself
    { printf '%s\0' "${files[@]}" | xargs -0 grep -lsF -e "$directory/bin/" -e "$directory/lib/" || true; } |
        cut -d / -f 3 | sort -nu | paste -sd ' '
}

need_installation() {
    # check for the lock file, because `prune` must not delete the directory `versions` of another program
    [ -e "$PREFIX/.lock" ] || fail "tiflow is not installed in $PREFIX; choose another directory with --prefix"
}

need_version() {
    grep -qxF -e "$1" <<<"$(versions)" ||
        fail "version $1 is not installed in $PREFIX; installed: $(versions | paste -sd ' ')"
}

# Only the owner can open the lock file, so other users cannot block an upgrade.
lock() {
    (umask 077 && : >>"$PREFIX/.lock") 2>/dev/null ||
        fail "cannot write to $PREFIX; run this as root, or choose another directory with --prefix"
    exec 9>>"$PREFIX/.lock"
    flock --nonblock 9 || fail "another install.sh is changing $PREFIX; try again when it has finished"
}

check_machine() {
    [ "$(id -u)" = 0 ] || fail "$ROLE needs root; run the command again with sudo"
    [ -d /run/systemd/system ] ||
        fail "$ROLE needs systemd, which does not run on this machine; in a container, use docker-compose or Helm instead"
    [ "$PREFIX" = /opt/tiflow ] || fail "--prefix = $PREFIX: the systemd units need /opt/tiflow; omit the option"
    PATH=$PATH:/usr/sbin:/sbin # `su` leaves them out
}

# A bare Debian lacks the venv module, and may lack Python.
install_python() {
    [ "$PYTHON" = python3 ] && [ -z "$DRY_RUN" ] && command -v apt-get >/dev/null || return 0
    python3 -I -c 'import ensurepip, venv' 2>/dev/null && return
    echo "installing the package python3-venv"
    local apt=(env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300)
    { "${apt[@]}" update && "${apt[@]}" install -y python3-venv; } >/dev/null </dev/null ||
        fail "apt-get cannot install python3-venv; see its error above, or choose another Python with --python"
}

check_python() {
    command -v "$PYTHON" >/dev/null ||
        fail "$PYTHON is not installed; install Python 3.11 or newer (apt-get install python3-venv), or specify it with --python"
    "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
        fail "$PYTHON is $("$PYTHON" -V 2>&1), but tiflow needs 3.11 or newer; choose another interpreter with --python"
    "$PYTHON" -I -c 'import ensurepip, venv' 2>/dev/null ||
        fail "$PYTHON cannot create virtual environments; install the venv module (apt-get install python3-venv)"
    [ -n "$ROLE" ] || return 0
    case $(real_python "$PYTHON") in
    /root/* | /home/*) fail "$PYTHON is in a home directory, which the services cannot read; add --python /usr/bin/python3" ;;
    esac
}

# Replaces the script that pip creates. Everything that a process loads or starts later must come from its own version,
# so neither its command line nor its PATH may lead through the link `current`. libexec contains only `tiflow`, so
# tasks keep the `python3` of the machine.
write_launcher() {
    local directory=$1
    cat >"$directory/bin/tiflow" <<LAUNCHER
#!/usr/bin/env bash
# Created by install.sh. -P: do not import modules from the current directory.
current='$PREFIX/current' own='$directory'
export PATH=\$own/libexec:\${PATH//"\$current/"/"\$own/"}
exec "\$own/bin/python" -P -m tiflow "\$@"
LAUNCHER
    mkdir "$directory/libexec"
    ln -s ../bin/tiflow "$directory/libexec/tiflow"
}

# Prints the versions that the packages in the environment $1 need of each other, as constraints for pip.
needed_versions() {
    "$1/bin/python" -I - <<'PYTHON'
import importlib.metadata, re

for package in importlib.metadata.distributions():
    for requirement in package.requires or ():
        if not re.search(r";.*\bextra\b", requirement):
            print(re.sub(r"\[.*?\]", "", requirement))
PYTHON
}

# build DIRECTORY WHEEL LOCK_FILE [OPTION OF PIP...]
# A virtual environment cannot be moved, so it is built in its final place.
build() {
    local directory=$1 wheel=$2 pinned=$3 extra=$PREFIX/extra-requirements.txt
    local pip=("$directory/bin/python" -I -m pip --disable-pip-version-check --no-input --no-cache-dir)
    "$(real_python "$PYTHON")" -I -m venv "$directory" || fail "$PYTHON cannot create $directory; see its error above"
    "${pip[@]}" install --quiet "${@:4}" --require-hashes -r "$pinned" ||
        fail "cannot install the dependencies in $pinned for $("$PYTHON" -V) on $(uname -m); see the error above. A bundle supports only one architecture and certain Python versions (--python)"
    "${pip[@]}" install --quiet --no-index --no-deps "$wheel" || fail "cannot install $wheel; see the error above"
    needed_versions "$directory" >"$directory/constraints.txt"
    if [ -e "$extra" ]; then
        "${pip[@]}" install --quiet -c "$directory/constraints.txt" -r "$extra" ||
            fail "cannot install the packages in $extra; see the error above"
    fi
    local conflicts
    conflicts=$("${pip[@]}" check) || fail "the packages conflict; use the requirements.lock of this release: $conflicts"
    # Otherwise, pip would replace a package that tiflow needs, and the master would fail at its next start.
    printf '[install]\nconstraint = file://%s/constraints.txt\n' "${directory// /%20}" >"$directory/pip.conf"
    write_launcher "$directory"
    "$directory/bin/tiflow" --version >/dev/null || fail "$wheel does not start; see its error above"
    install -m 0755 "$SELF" "$directory/install.sh"
    install -D -m 0644 -t "$directory/systemd" "$HERE"/systemd/*.service
    keep_client "$directory" "$wheel"
}

# keep_client DIRECTORY WHEEL
# No package index has tiflow-client, and the release may be deleted after the installation. The client's wheel is
# next to WHEEL, or in the directory `client` of a bundle.
keep_client() {
    local name client
    name=$(basename "$2")
    for client in "$(dirname "$2")"/{.,../client}/"tiflow_client-${name#tiflow-}"; do
        [ ! -f "$client" ] || install -D -m 0644 -t "$1/client" "$client"
    done
}

# rehearse VERSION WHEEL LOCK_FILE [OPTION OF PIP...]
# Only the new version knows its steps, so a dry run builds that version in a temporary directory.
rehearse() {
    [ "$1" = "$(linked current)" ] || echo "would install tiflow $1 in $PREFIX/versions/$1, and make it current"
    SOFTWARE=$PREFIX/versions/$1
    is_complete "$1" && return
    SOFTWARE=$SCRATCH/version
    build "$SOFTWARE" "${@:2}" --no-compile
}

# install_wheel WHEEL [OPTION OF PIP...]
install_wheel() {
    local wheel=$1 version directory checksum pinned
    [ -f "$wheel" ] || fail "$wheel: no such file"
    [[ $(basename "$wheel") =~ ^tiflow-([0-9][0-9A-Za-z.+!]*)-.*\.whl$ ]] ||
        fail "$wheel: expected a file name like tiflow-1.2.3-py3-none-any.whl"
    version=${BASH_REMATCH[1]}
    checksum=$(sha256sum <"$wheel" | cut -d ' ' -f 1)
    [[ $wheel != "$SCRATCH"/checkout/* ]] || version+=+${checksum:0:8} # many commits have the same version
    version=$(choose_build "$version")
    directory=$PREFIX/versions/$version
    pinned=$(dirname "$wheel")/requirements.lock
    [ -f "$pinned" ] || pinned=$(dirname "$wheel")/../requirements.lock
    [ -f "$pinned" ] || fail "requirements.lock is missing; put this release's copy next to $wheel"
    if [ -n "$DRY_RUN" ]; then
        rehearse "$version" "$wheel" "$pinned" "${@:2}"
        return
    fi
    mkdir -p "$PREFIX/versions" 2>/dev/null || true # `lock` reports the error
    lock
    if is_complete "$version"; then
        [ "$(cat "$directory/.installed")" = "$checksum" ] ||
            fail "version $version is already installed from a different wheel; give this one another version, or run the install.sh of its checkout"
    else
        echo "installing tiflow $version in $directory"
        rm -rf "$directory" # left by an installation that was killed
        UNFINISHED=$directory
        build "$directory" "$wheel" "$pinned" "${@:2}"
        echo "$checksum" >"$directory/.checksum"
        sync --file-system "$directory" # after a power loss, a complete version must have all its files
        UNFINISHED=
        mv "$directory/.checksum" "$directory/.installed"
        sync "$directory"
    fi
    [ -z "$ROLE" ] || [ "$version" = "$(linked current)" ] || check_plan "$directory"
    make_current "$version"
}

# A bundle's requirements.lock lists the hashes of all its wheels, including wheels built from source (pysyncobj).
install_bundle() {
    local wheels=("$HERE"/wheels/tiflow-*.whl)
    [ ${#wheels[@]} = 1 ] ||
        fail "expected one tiflow-*.whl in $HERE/wheels, found ${#wheels[@]}; run the install.sh of an unpacked bundle, or specify a wheel (see --help)"
    # this machine's pip settings could point to other package sources
    PIP_CONFIG_FILE=/dev/null install_wheel "${wheels[0]}" --isolated --no-index --only-binary :all: --find-links "$HERE/wheels"
}

# The wheel of an unchanged checkout always has the same checksum, so a second run installs nothing.
install_checkout() {
    local out=$SCRATCH/checkout
    echo "building the checkout $(readlink -f "$CHECKOUT")"
    "$PYTHON" -I -m venv "$SCRATCH/builder"
    "$SCRATCH/builder/bin/python" -I -m pip --disable-pip-version-check --no-input --no-cache-dir \
        wheel --quiet --no-deps --wheel-dir "$out" "$CHECKOUT" "$CHECKOUT/packaging/client" ||
        fail "cannot build the checkout; see the error above. Unlike a release, a checkout needs a package index"
    cp "$CHECKOUT/requirements.lock" "$out"
    install_wheel "$out"/tiflow-*.whl
}

# install_software [WHEEL]
install_software() {
    if [ $# = 0 ] && [ -n "$ROLE" ] && [ -e "$HERE/.installed" ]; then
        [ "$(basename "$HERE")" = "$(linked current)" ] || fail "this version is not current; run $PREFIX/current/install.sh"
        need_start "$(linked current)"
        has_chosen_python "$(linked current)" ||
            fail "--python = $PYTHON: this copy cannot build tiflow again; run the install.sh of a release or checkout"
        return
    fi
    [ -z "$ROLE" ] || install_python
    check_python
    SCRATCH=$(mktemp -d /var/tmp/tiflow-install-XXXXXX) # /tmp may be small, or forbid programs
    if [ $# = 1 ]; then
        install_wheel "$1"
    elif [ -e "$CHECKOUT/tiflow/__init__.py" ]; then
        install_checkout
    else
        install_bundle
    fi
}

# run_installer DIRECTORY [OPTION...]
run_installer() {
    "$1/bin/python" -P -m tiflow.cli.install --units "$1/systemd" --role="$ROLE" "${SETUP[@]}" "${@:2}"
}

# A version that refuses this machine must not become current, because the next restart of a service would use it.
check_plan() {
    local errors
    errors=$(run_installer "$1" --dry-run 2>&1 >/dev/null) && return
    echo "$errors" >&2
    exit 1
}

set_up_services() {
    [ -n "$DRY_RUN" ] || [ -e /proc/$$/fd/9 ] || lock
    echo
    run_installer "$(readlink -f "${SOFTWARE:-$PREFIX/current}")"
}

use() {
    need_version "$1"
    is_complete "$1" || fail "version $1 is incomplete; install it again"
    need_start "$1"
    make_current "$1"
}

make_current() {
    local old
    old=$(linked current)
    if [ "$old" = "$1" ]; then
        echo "tiflow $1 is already current"
        return
    fi
    starts "$old" || old= # there is no way back to a broken version
    [ -z "$old" ] || link previous "$old"
    link current "$1"
    echo "tiflow $1 is current: $PREFIX/current/bin/tiflow"
    [ -z "$old" ] || echo "to go back to $old: $PREFIX/current/install.sh rollback"
}

# Forgets the previous version, so that a second rollback does not undo the first.
rollback() {
    local version
    version=$(linked previous)
    [ -n "$version" ] ||
        fail "there is no previous version, and $(linked current) stays current; choose one with \`install.sh use VERSION\`"
    is_complete "$version" || fail "the previous version, $version, is missing or incomplete; install it again"
    need_start "$version"
    link current "$version"
    rm "$PREFIX/previous"
    echo "tiflow $version is current: $PREFIX/current/bin/tiflow"
}

state() {
    if [ "$1" = "$(linked current)" ]; then
        echo current
    elif [ "$1" = "$(linked previous)" ]; then
        echo previous
    elif is_complete "$1"; then
        echo installed
    else
        echo incomplete
    fi
}

list() {
    local version pids format='%-16s %-11s %s\n'
    # shellcheck disable=SC2059
    {
        printf "$format" VERSION STATE PROCESSES
        for version in $(versions); do
            pids=$(processes "$version")
            printf "$format" "$version" "$(state "$version")" "${pids:--}"
        done
    }
}

remove() {
    local pids
    need_version "$1"
    [ "$1" != "$(linked current)" ] || fail "version $1 is current; switch to another one first"
    pids=$(processes "$1")
    [ -z "$pids" ] || fail "version $1 is used by the processes $pids; restart or stop them first"
    [ "$1" != "$(linked previous)" ] || rm "$PREFIX/previous"
    rm -f "$PREFIX/versions/$1/.installed" # do this first, because the removal may be interrupted
    rm -rf "$PREFIX/versions/$1"
    echo "removed $1"
}

prune() {
    local version pids
    for version in $(versions); do
        case $(state "$version") in current | previous) continue ;; esac
        pids=$(processes "$version")
        if [ -n "$pids" ]; then echo "keeping $version: it is used by the processes $pids"; else remove "$version"; fi
    done
}

# The accounts stay, because files elsewhere may belong to them, and a new account could get one of their uids.
remove_services() {
    local service
    for service in tiflow-executor tiflow-master tiflow-shutdown; do # the executor first, so that it can report its tasks
        [ "$(systemctl show --value --property=LoadState $service)" != not-found ] || continue
        echo "stopping and removing $service"
        systemctl stop $service
        systemctl disable --quiet $service
        rm -rf /usr/local/lib/systemd/system/$service.service{,.d}
    done
    systemctl daemon-reload
}

delete_data() {
    local directory
    for directory in /var/lib/tiflow /var/lib/tiflow-task /etc/tiflow; do # each may be a mount point
        [ ! -d $directory ] || find $directory/ -xdev -mindepth 1 -delete
    done
    echo "deleted the data and the settings; kept the accounts, the backups and the copies of the keys"
}

confirm_uninstall() {
    local answer
    [ -z "$YES" ] && systemctl is-active --quiet tiflow-master || return 0
    "$PREFIX/current/bin/python" -P -m tiflow.cli.install.uninstall && return
    [ -t 0 ] || fail "nothing has changed; to uninstall this master anyway, add --yes"
    read -r -p "Uninstall this master anyway? [y/N] " answer || true
    [[ ${answer,,} = @(y|yes) ]] || fail "not confirmed; nothing has changed"
}

# Needs no Python, so that it also removes an installation that does not start. The lock file stays for a repetition.
uninstall() {
    local version pids has_services=''
    [ "$PREFIX" != /opt/tiflow ] || [ ! -d /run/systemd/system ] || has_services=yes
    [ -n "$has_services" ] || [ -z "$DELETE_DATA" ] || fail "--delete-data: $PREFIX has no services; omit the option"
    [ -z "$has_services" ] || confirm_uninstall
    [ -z "$has_services" ] || remove_services
    for version in $(versions); do
        pids=$(processes "$version")
        [ -z "$pids" ] || fail "version $version is used by the processes $pids; stop them, and repeat the command"
    done
    if [ -n "$DELETE_DATA" ]; then
        delete_data
    elif [ -n "$has_services" ]; then
        echo "kept the data in /var/lib/tiflow and the settings in /etc/tiflow; a new installation continues with them"
    fi
    [ "$(readlink /usr/local/bin/tiflow)" != "$PREFIX/current/bin/tiflow" ] || rm /usr/local/bin/tiflow
    rm -f "$PREFIX"/{current,previous} "$PREFIX"/versions/*/.installed
    rm -rf "$PREFIX/versions"
    echo "tiflow is uninstalled"
}

set_role() {
    [ -z "$ROLE" ] || fail "$ROLE and $1 cannot be combined; see --help"
    ROLE=$1
}

words=()
while [ $# -gt 0 ]; do
    case $1 in
    --*=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" && continue ;;
    --replace-master | --keys | --name | --ca-path | \
        --prefix | --python | --masters | --join | --executor | --address | --token-file | --task-user)
        [[ ${2:--} != -* ]] || fail "$1 needs a value; see --help"
        case $1 in
        --prefix) PREFIX=$2 ;;
        --python) PYTHON=$2 HAS_CHOSEN_PYTHON=yes ;;
        --keys | --name | --ca-path) SETUP+=("$1=$2") ;;
        --address | --token-file | --task-user) SETUP+=("$1=$2") ;;
        *) set_role "$1" && SETUP+=("--value=$2") ;;
        esac
        shift
        ;;
    --backup-to | --restore)
        [[ ${2:--} != -* ]] || fail "$1 needs a value; see --help"
        SETUP+=("$1=$2") && shift
        ;;
    --allow-loss) SETUP+=("$1") ;;
    --single | --upgrade) set_role "$1" ;;
    --dry-run) DRY_RUN=yes && SETUP+=("$1") ;;
    --delete-data) DELETE_DATA=yes ;;
    --yes) YES=yes ;;
    -h | --help | help) usage && exit ;;
    -*) fail "unknown option $1; see --help" ;;
    *) words+=("$1") ;;
    esac
    shift
done
PREFIX=$(readlink -m "$PREFIX")
[[ $PREFIX != *[:\']* ]] || fail "--prefix = $PREFIX: must not contain : or '"
for option in --token-file --name --ca-path; do
    [[ $ROLE = --executor || ${SETUP[*]} != *$option=* ]] || fail "$option needs --executor; see --help"
done
[[ $ROLE = --replace-master || ${SETUP[*]} = *--restore=* || ${SETUP[*]} != *--keys=* ]] ||
    fail "--keys needs --replace-master or --restore; see --help"
[[ -z $DELETE_DATA || ${words[*]} = uninstall ]] || fail "--delete-data needs the command uninstall; see --help"
[[ -z $YES || ${words[*]} = uninstall ]] || fail "--yes needs the command uninstall; see --help"
[[ $ROLE = --single || ${SETUP[*]} != *--restore=* ]] || fail "--restore needs --single; add further masters afterwards"
[[ ${SETUP[*]} = *--restore=* || ${SETUP[*]} != *--allow-loss* ]] || fail "--allow-loss needs --restore; see --help"
[[ $ROLE != @(--join|--replace-master) || ${SETUP[*]} != *--backup-to=* ]] ||
    fail "$ROLE takes the destination from the other masters; omit --backup-to"
[[ ${SETUP[*]} != *--task-user=* && ${SETUP[*]} != *--backup-to=* ]] || ROLE=${ROLE:---upgrade}
if [ -n "$ROLE" ]; then
    check_machine
elif [ -n "${SETUP[*]}" ]; then
    fail "--dry-run and --address need a role, such as --single; see --help"
fi

case ${#words[@]}:${words[0]:-}:$ROLE in
0::* | 1:*.whl:*) install_software "${words[@]}" ;;
1:list:) need_installation && list ;;
1:rollback: | 1:prune: | 1:uninstall: | 2:use: | 2:remove:)
    need_installation
    lock
    "${words[@]}"
    ;;
*) fail "cannot understand \`${words[*]}${ROLE:+ $ROLE}\`; see --help" ;;
esac
[ -z "$ROLE" ] || set_up_services
