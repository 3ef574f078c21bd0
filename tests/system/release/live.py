"""Builds a release from a copy of the checkout, and installs each file as its users would, without a network.

make test-all ONLY=release
"""

import argparse
import json
import re
import secrets
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml

from scripts import release
from scripts.release import MACHINES, PIP, PYTHONS, sha256
from tests.system.deploy.engine import Failed, Impossible, exit_on_signals, log
from tests.system.deploy.tools import REPOSITORY, TOOLS
from tests.system.release import machine
from tests.system.release.machine import HERE, Command, needed, run, try_run
from tiflow import __version__

VERSION: Final = __version__.partition(".dev")[0]  #: a development version cannot be released
NAME: Final = f"tiflow-{VERSION}"
CLIENT_WHEEL: Final = f"tiflow_client-{VERSION}-py3-none-any.whl"
IMAGE: Final = f"tiflow:{VERSION}"
EMPTY: Final = "empty:test"  #: an image with Debian and Python, and nothing else
HOST: Final = "192.0.2.1"  #: address of the registry in the namespace; helm 3 uses no TLS with 127.0.0.1
REGISTRY: Final = f"{HOST}:5000/platform"
QUICKSTART: Final = f"python3 /test/quickstart.py /test/README.md {VERSION}"


@dataclass(frozen=True)
class Site:
    scratch: Path
    emulated: Command  #: prefix of commands that can run programs for arm64
    offline: Command  #: prefix of commands that can use docker, and have no network

    @property
    def checkout(self) -> Path:
        return self.scratch / "checkout"

    @property
    def dist(self) -> Path:
        return self.checkout / "dist"

    def bundle(self, arch: str) -> Path:
        return self.scratch / f"{NAME}-linux-{arch}"

    def container(self, image: str, script: str, *volumes: str) -> str:
        mounts = [f"--volume={volume}:ro" for volume in (f"{self.scratch}/test:/test", *volumes)]
        options = ["--rm", "--init", "--network=none", "--pull=never", "--entrypoint=bash", *mounts]
        return run(*self.offline, "docker", "run", *options, image, "-euc", script)


def documented(page: str, heading: str) -> list[str]:
    """Return the blocks of commands in a section of a page in docs/operate."""
    text = (REPOSITORY / "docs/operate" / page).read_text()
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"```shell\n(.*?)```", section, re.DOTALL)


def new_key(path: Path) -> None:
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path)


def commit_copy(checkout: Path) -> None:
    """Commit the current files to a new repository, so that the test also works during development."""
    for name in run("git", "ls-files", "-co", "--exclude-standard", cwd=REPOSITORY).splitlines():
        if (REPOSITORY / name).exists():
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, checkout / name, follow_symlinks=False)
    (checkout / release.RELEASES_PAGE).write_text("")  # the page may list this version as released
    (checkout / "CHANGELOG.md").write_text(f"## {VERSION} - 2030-01-31\n")
    release.replace(checkout / "tiflow/__init__.py", r"^__version__ = .*", f'__version__ = "{VERSION}"')
    run("git", "init", cwd=checkout)
    run("git", "add", "--all", cwd=checkout)
    run("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "release", cwd=checkout)


def build_release(site: Site) -> None:
    commit_copy(site.checkout)
    new_key(site.scratch / "key")
    variables = [
        f"KEY={site.scratch}/key",
        f"BASE={machine.base_image(site.scratch / 'base')}",
        f"PY={sys.executable}",
    ]
    print(
        run(*site.emulated, "make", "-s", "-C", site.checkout, "--old-file=dev-setup", "release", *variables), end=""
    )
    for arch in MACHINES:
        run("tar", "-xzf", site.dist / f"{NAME}-linux-{arch}.tar.gz", "-C", site.scratch)
    (site.scratch / "test").mkdir()
    for path in (HERE / "quickstart.py", REPOSITORY / "README.md"):
        shutil.copy(path, site.scratch / "test")
    run(*site.offline, "docker", "import", machine.base_archive("amd64"), EMPTY)


def only_the_signed_files_are_accepted(site: Site) -> None:
    listed = {line.split()[1] for line in (site.dist / "SHA256SUMS").read_text().splitlines()}
    assert listed | {"SHA256SUMS", "SHA256SUMS.sig"} == {path.name for path in site.dist.iterdir()}
    (verify,) = documented("upgrades.md", "Verify a release")
    download = Path(shutil.copytree(site.dist, site.scratch / "download"))
    shutil.copy(site.scratch / "key.pub", download / "release-key.pub")
    assert run(*site.offline, "sh", "-c", verify, cwd=download).count(": OK") == len(listed)

    def refused(words: str) -> None:
        code, output = try_run(*site.offline, "sh", "-c", verify, cwd=download)
        assert code != 0, output
        assert words in output, output

    for name in (NAME, "tiflow_client"):
        (unsigned := download / f"{name}-1-py3-none-any.whl").touch()
        refused(unsigned.name)
        unsigned.unlink()
    wheel = download / f"{NAME}-py3-none-any.whl"
    original = sha256(wheel)
    wheel.write_bytes(wheel.read_bytes() + b"x")
    refused(f"{wheel.name}: FAILED")
    release.replace(download / "SHA256SUMS", original, sha256(wheel))
    refused("incorrect signature")
    new_key(site.scratch / "other-key")
    (download / "SHA256SUMS.sig").unlink()
    release.sign(download / "SHA256SUMS", str(site.scratch / "other-key"))
    refused("Could not verify signature")
    shutil.rmtree(download)


def wheel_sdist_and_chart_are_reproducible(site: Site) -> None:
    again = site.scratch / "again"
    script = f"""
import shutil
from scripts.release import *
with checked_out({VERSION!r}, "tiflow") as release:
    build_packages(release)
    build_chart(release)
    shutil.move(release.out, {str(again)!r})
"""
    run(sys.executable, "-c", script, cwd=site.checkout)
    for name in (
        CLIENT_WHEEL,
        *(NAME + end for end in ("-py3-none-any.whl", ".tar.gz", ".tgz", "-chart.oci.tar")),
    ):
        assert sha256(again / name) == sha256(site.dist / name), name


def pip_install(site: Site, file: str, *indexes: Path) -> None:
    """Install one file in a container, with directories of wheels in place of PyPI, and run the quickstart."""
    dependencies = site.scratch / "dependencies"
    shutil.rmtree(dependencies, ignore_errors=True)
    for index in indexes:
        shutil.copytree(index, dependencies, ignore=shutil.ignore_patterns("tiflow-*"), dirs_exist_ok=True)
    script = f"python3 -m venv /venv; . /venv/bin/activate; pip install -q --no-index -f /index /{file}; {QUICKSTART}"
    site.container(EMPTY, script, f"{dependencies}:/index", f"{site.dist / file}:/{file}")


def wheel_runs_the_quickstart(site: Site) -> None:
    pip_install(site, f"{NAME}-py3-none-any.whl", site.bundle("amd64") / "wheels")


def sdist_runs_the_quickstart(site: Site) -> None:
    lock = REPOSITORY / "deployments/engine/docker/requirements-build.lock"
    with needed("download the build backend"):
        run(*PIP, "download", "--no-deps", "--require-hashes", "-r", lock, "--dest", site.scratch / "backend")
    pip_install(site, f"{NAME}.tar.gz", site.bundle("amd64") / "wheels", site.scratch / "backend")


def bundle_runs_the_quickstart(site: Site) -> None:
    (unpack,) = documented("systemd.md", "1. Unpack the release")
    file = f"{NAME}-linux-amd64.tar.gz"
    script = f"VERSION={VERSION} ARCH=amd64\n{unpack}./install.sh\nPATH=/opt/tiflow/current/bin:$PATH {QUICKSTART}"
    site.container(EMPTY, script, f"{site.dist / file}:/{file}")


def bundles_have_the_wheels_for_each_python(site: Site) -> None:
    for arch in MACHINES:
        bundle = site.bundle(arch)
        assert (bundle / "client" / CLIENT_WHEEL).is_file()
        for python in PYTHONS:
            run(
                *(*site.offline, Path(sys.executable).with_name("uv"), "pip", "install", "--dry-run", "--no-cache"),
                *(f"--python-version={python}", f"--python-platform={MACHINES[arch]}-manylinux_2_28", "--no-index"),
                *(
                    "--python",
                    sys.executable,
                    "--target",
                    site.scratch / "nothing",
                    "--find-links",
                    bundle / "wheels",
                ),
                *("--requirement", bundle / "requirements.lock", "tiflow"),
            )


def image_runs_the_quickstart(site: Site) -> None:
    file = f"{NAME}-image-amd64.tar"
    assert sha256(site.bundle("amd64") / file) == sha256(site.dist / file)
    assert IMAGE in run(*site.offline, "docker", "load", "-i", site.dist / file)
    assert run(*site.offline, "docker", "run", "--rm", "--network=none", IMAGE, "--version").strip() == VERSION
    (image,) = json.loads(run(*site.offline, "docker", "inspect", IMAGE))
    assert image["Config"]["Labels"]["org.opencontainers.image.version"] == VERSION
    assert image["Config"]["Healthcheck"]["Test"] == ["CMD", "/health.sh"]
    site.container(IMAGE, QUICKSTART)


def compose_files_of_the_bundle_use_the_image(site: Site) -> None:
    file = site.bundle("amd64") / "deployments/engine/docker-compose/3m3e.yaml"
    images = run(TOOLS / "venv/bin/docker-compose", "-f", file, "config", "--images").split()
    assert {image for image in images if not image.startswith("mysql")} == {IMAGE}, images


def arm64_image_runs_the_quickstart(site: Site) -> None:
    archive = f"oci-archive:{site.dist}/{NAME}-image-arm64.tar"
    run(*site.emulated, "buildah", "from", "--name=arm64", archive)
    offline = ("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c")
    code, output = try_run(
        *(*site.emulated, *offline, 'ip link set lo up && tini -s -- "$@"', "-"),
        *("buildah", "run", f"--volume={site.scratch}/test:/test:ro", "arm64"),
        *("bash", "-euc", f'[ "$(uname -m)" = aarch64 ]; {QUICKSTART}'),
    )
    if not site.emulated and "PR_SET_CHILD_SUBREAPER" in output:
        raise Impossible("the qemu of this machine is too old for executors: use that of Debian 13, or Linux 6.7")
    assert code == 0, output


def start_registry(site: Site) -> Path:
    """Start a registry with TLS in the network of the docker engine. Returns its certificate."""
    certificate, key, config = (site.scratch / f"registry.{kind}" for kind in ("crt", "key", "yaml"))
    run(
        *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=registry"),
        *("-addext", f"subjectAltName=IP:{HOST}", "-keyout", key, "-out", certificate),
    )
    http = {"addr": ":5000", "tls": {"certificate": str(certificate), "key": str(key)}}
    storage = {"filesystem": {"rootdirectory": f"{site.scratch}/registry"}}
    config.write_text(yaml.safe_dump({"version": 0.1, "http": http, "storage": storage}))
    run(*site.offline, "ip", "address", "add", HOST, "dev", "lo")
    log_file = site.scratch / "registry.log"
    with log_file.open("w") as output:  # it ends with the namespaces of the engine
        subprocess.Popen([*site.offline, "docker-registry", "serve", config], stdout=output, stderr=output)
    run(
        *(*site.offline, "curl", "--fail", "--retry", "30", "--retry-delay", "1", "--retry-connrefused"),
        *("--noproxy", "*", "--cacert", certificate, f"https://{HOST}:5000/v2/"),
    )
    return certificate


def images_and_chart_come_from_a_registry(site: Site) -> None:
    push, compare, install = documented("upgrades.md", "Upgrade on Kubernetes")
    certificate = start_registry(site)

    def shell(script: str) -> str:
        variables = {"VERSION": VERSION, "REGISTRY": REGISTRY, "SSL_CERT_FILE": str(certificate)}
        argv = ("bash", "-euo", "pipefail", "-c", script)
        return run(*site.offline, *argv, cwd=site.dist, HOME=str(site.scratch), **variables)

    shell(push)
    ours, theirs = shell(compare).splitlines()
    assert ours == theirs
    for arch in MACHINES:
        found = json.loads(shell(f"skopeo inspect --override-arch {arch} docker://$REGISTRY/{IMAGE}"))
        assert found["Architecture"] == arch
    pulled = f"{REGISTRY}/{IMAGE}".replace(HOST, "127.0.0.1")  # docker accepts any certificate for this address
    shell(f"docker pull {pulled}")
    assert shell(f"docker run --rm --network=none {pulled} --version").strip() == VERSION

    for helm in (TOOLS / "helm3", TOOLS / "helm4"):
        shell(f"{helm} pull oci://$REGISTRY/charts/tiflow --version $VERSION --destination $HOME")
        assert sha256(site.scratch / f"{NAME}.tgz") == sha256(site.dist / f"{NAME}.tgz")
        (site.scratch / f"{NAME}.tgz").unlink()
        for command, image in (
            (install.replace("helm upgrade --install", f"{helm} template"), f"{REGISTRY}/{IMAGE}"),
            (f"{helm} template tiflow {NAME}.tgz", IMAGE),
        ):
            manifests = shell(command)
            images = set(re.findall(r'^[ -]*image: "?([^"\s]+)', manifests, re.MULTILINE))
            assert {one for one in images if not one.startswith("mysql")} == {image}, images
            assert f"app.kubernetes.io/version: {VERSION}" in manifests.replace('"', "")
    shell(f"{TOOLS / 'helm3'} push {NAME}.tgz oci://$REGISTRY/pushed-by-helm")


def sboms_are_valid_and_list_what_the_image_has(site: Site) -> None:
    validator = site.scratch / "validator"
    with needed("download the validator of CycloneDX"):
        run(*PIP, "install", "--no-compile", "--target", validator, machine.VALIDATOR)
    script = """
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
sys.exit(JsonStrictValidator(SchemaVersion.V1_6).validate_str(open(sys.argv[1]).read()))
"""
    listing = "import importlib.metadata as m; [print(d.name.lower(), d.version) for d in m.distributions()]"
    installed = set(site.container(IMAGE, f"python -c '{listing}'").replace("_", "-").splitlines())
    for arch in MACHINES:
        path = site.dist / f"{NAME}-{arch}.cdx.json"
        run(sys.executable, "-c", script, path, PYTHONPATH=str(validator))
        components = [one for one in json.loads(path.read_text())["components"] if "purl" in one]
        assert {f"{one['name']} {one['version']}" for one in components if "pkg:pypi/" in one["purl"]} == installed
        for pattern in ("pkg:npm/preact@", rf"pkg:deb/debian/libc6@.*arch={arch}"):
            assert any(re.match(pattern, one["purl"]) for one in components), pattern


STEPS: Final = (
    build_release,
    only_the_signed_files_are_accepted,
    wheel_sdist_and_chart_are_reproducible,
    wheel_runs_the_quickstart,
    sdist_runs_the_quickstart,
    bundle_runs_the_quickstart,
    bundles_have_the_wheels_for_each_python,
    image_runs_the_quickstart,
    compose_files_of_the_bundle_use_the_image,
    sboms_are_valid_and_list_what_the_image_has,
    images_and_chart_come_from_a_registry,
    arm64_image_runs_the_quickstart,
)


def main() -> int:
    argparse.ArgumentParser(prog="python -m tests.system.release.live", description=__doc__).parse_args()
    exit_on_signals()
    began_s, passed = time.monotonic(), 0
    try:
        with ExitStack() as stack:
            # The path becomes the name of an image, which cannot have all the characters that `tempfile` chooses.
            scratch = Path(f"/var/tmp/tiflow-release-{secrets.token_hex(4)}")
            scratch.mkdir()
            stack.callback(shutil.rmtree, scratch)
            scratch.chmod(0o755)  # images are built and run by other users, too
            machine.prepare(scratch)
            emulated = stack.enter_context(machine.emulation())
            site = Site(scratch, emulated, stack.enter_context(machine.docker_engine(scratch / "docker")))
            for step in STEPS:
                step(site)
                passed += 1
                log(f"ok: {step.__name__.replace('_', ' ')}")
    except Impossible as reason:
        log(f"CANNOT RUN after {passed} of {len(STEPS)} steps: {reason}")
        return 1
    except Failed as broken:
        log(f"FAILED: {broken}")
        print(f"{passed} passed, 1 failed in {time.monotonic() - began_s:.0f}s")
        return 1
    print(f"{passed} passed in {time.monotonic() - began_s:.0f}s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
