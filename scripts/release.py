"""Builds a release in dist/. Run it with `make release KEY=FILE`. See docs/contributing/releasing.md."""

import argparse
import gzip
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from email import message_from_bytes
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import yaml

#: the name of each architecture in images, and in wheels
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
#: the lock files and the bundles have wheels for these versions
PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
GLIBC_MINOR: Final = 28  #: the wheels need at most glibc 2.28
SOURCE_ONLY: Final = ("pysyncobj",)  #: pure Python dependencies that publish no wheel
SIGNATURE_NAMESPACE: Final = "tiflow-release"
PIP: Final = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")
RELEASES_PAGE: Final = "docs/contributing/releasing.md"
ENGINE: Final = "deployments/engine"
#: path in the bundle: path in the repository
BUNDLED: Final = {
    "install.sh": f"{ENGINE}/install.sh",
    "systemd": f"{ENGINE}/systemd",
    **{name: name for name in ("conf", "docs", "examples", "CHANGELOG.md", "LICENSE", "README.md")},
    **{f"{ENGINE}/{name}": f"{ENGINE}/{name}" for name in ("docker-compose", "monitoring", "run-engine.sh")},
}
MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
INDEX: Final = "application/vnd.oci.image.index.v1+json"


class Refused(Exception):
    """The release cannot be built. The message has the remedy."""


@dataclass(frozen=True)
class Release:
    version: str
    commit: str
    time_s: int  #: time of the commit, which all files in archives get
    repository: str  #: name of the image, without a tag
    source: Path  #: the files of the commit
    work: Path
    out: Path

    @property
    def image(self) -> str:
        return f"{self.repository}:{self.version}"

    def file(self, suffix: str) -> Path:
        return self.out / f"tiflow-{self.version}{suffix}"


def log(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {text}", flush=True)


def run(*argv: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(argv, cwd=cwd, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        command = " ".join(map(str, argv))
        raise Refused(f"{command} ended with {done.returncode}:\n{done.stdout[-2_000:]}{done.stderr[-4_000:]}")
    return done.stdout.strip()


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def pack(directory: Path, target: Path, time_s: int, *, top: bool) -> None:
    """Write an archive that depends only on names, contents and executable bits. `top`: include the directory."""

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        entry.mtime, entry.uid, entry.gid, entry.uname, entry.gname = time_s, 0, 0, "root", "root"
        return entry

    with target.open("wb") as file:
        stream = file if target.suffix == ".tar" else gzip.GzipFile("", "wb", 6, file, time_s)
        with stream, tarfile.open(fileobj=stream, mode="w") as archive:
            for path in [directory] if top else sorted(directory.iterdir()):
                archive.add(path, path.name, filter=normalize)


def replace(path: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, path.read_text(), flags=re.MULTILINE)
    if count == 0:
        raise Refused(f"{path.name} has no match for {pattern!r}: adapt scripts/release.py to the file")
    path.write_text(text)


# ---- checks before the build


def released_commits(checkout: Path) -> dict[str, str]:
    """Return the commit of each released version, oldest first. Git tags would be missing from many clones."""
    page = (checkout / RELEASES_PAGE).read_text()
    return dict(re.findall(r"^\| (\d+\.\d+\.\d+) \| `(\w+)` \|$", page, re.MULTILINE))


def check_checkout() -> str:
    """Return the version of the checkout. Raises Refused if it cannot be released."""
    if changes := run("git", "status", "--short"):
        raise Refused(f"the checkout has changes that are not committed: commit or stash them\n{changes}")
    (version,) = re.findall(r'^__version__ = "(.*)"', Path("tiflow/__init__.py").read_text(), re.MULTILINE)
    if not re.fullmatch(r"\d+\.\d+\.\d+", version):  # the only form that Python and helm write in the same way
        raise Refused(f'__version__ = "{version}" in tiflow/__init__.py: must be three numbers, as 1.2.3')
    released = released_commits(Path()).get(version)
    if released:  # a commit cannot list itself
        raise Refused(
            f"{version} was released from another commit: check out {released}, or raise __version__ in "
            "tiflow/__init__.py"
        )
    changelog = Path("CHANGELOG.md").read_text()
    if not re.search(rf"^## {re.escape(version)} - \d{{4}}-\d\d-\d\d$", changelog, re.MULTILINE):
        heading = f"## {version} - {time.strftime('%Y-%m-%d')}"
        raise Refused(f"CHANGELOG.md has no section for {version}: list its changes under `{heading}`, and commit")
    if re.search(r"^## Unreleased\n\s*(?!## )\S", changelog, re.MULTILINE):
        raise Refused(
            f"CHANGELOG.md has changes under `## Unreleased`: move them to {version}, or to a new version that you "
            "set in tiflow/__init__.py"
        )
    return version


def check_options(key: str, repository: str) -> None:
    if not Path(key).is_file():
        raise Refused(
            f"KEY = {key!r}: must be the file of an SSH key that signs the release, as in `make release KEY=FILE`; "
            "create one with `ssh-keygen -t ed25519 -f FILE`"
        )
    if not re.fullmatch(r"([a-z0-9.-]+:\d+/)?[a-z0-9][a-z0-9._-]*(/[a-z0-9][a-z0-9._-]*)*", repository):
        raise Refused(f"IMAGE = {repository!r}: must be a name without a tag, as registry.example.com/tiflow")


def check_programs() -> None:
    for program, package in {"buildah": "buildah", "ssh-keygen": "openssh-client"}.items():
        if not shutil.which(program):
            raise Refused(f"{program} is not installed: sudo apt-get install {package}")
    for arch, machine in MACHINES.items():
        if machine != platform.machine() and not Path(f"/proc/sys/fs/binfmt_misc/qemu-{machine}").exists():
            raise Refused(f"this machine cannot run programs for {arch}: sudo apt-get install qemu-user-static")


# ---- Python packages


def build_packages(release: Release) -> None:
    run(sys.executable, "-m", "hatchling", "build", "--directory", release.out, cwd=release.source)
    client = release.source / "packaging/client"
    run(sys.executable, "-m", "hatchling", "build", "--target=wheel", "--directory", release.out, cwd=client)
    packages = [*release.out.glob("*.whl"), release.file(".tar.gz")]
    run(sys.executable, "-m", "twine", "check", "--strict", *packages)
    shutil.copy(release.source / "requirements.lock", release.out)


def platform_options(arch: str, python: str) -> list[str]:
    """Return the options of pip that select the wheels for another machine."""
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, GLIBC_MINOR + 1))]
    platforms = [f"--platform={tag}_{MACHINES[arch]}" for tag in tags]
    return [*platforms, f"--python-version={python}", "--only-binary=:all:"]


def collect_wheels(release: Release, arch: str) -> Path:
    """Return a directory with all wheels in wheels/, and a requirements.lock that has their hashes."""
    directory = release.work / arch / f"tiflow-{release.version}-linux-{arch}"
    wheels = directory / "wheels"
    wheels.mkdir(parents=True)
    entries = (release.source / "requirements.lock").read_text().replace("\\\n", "").splitlines()
    locked = {entry.partition("==")[0]: entry for entry in entries}

    def files(name: str) -> list[Path]:
        return sorted(path for path in wheels.iterdir() if path.name.lower().startswith(f"{name.replace('-', '_')}-"))

    def pip(names: list[str], *argv: str | Path) -> None:
        requirements = directory.parent / "requirements.txt"
        requirements.write_text("\n".join(locked[name] for name in names))
        run(*PIP, *argv, "--no-deps", "--require-hashes", "--requirement", requirements)

    pip(list(SOURCE_ONLY), "wheel", "--no-cache-dir", "--use-pep517", "--wheel-dir", wheels)
    names = [name for name in locked if name not in SOURCE_ONLY]
    for python in PYTHONS:
        pip(names, "download", "--dest", wheels, *platform_options(arch, python))
        names = [name for name in names if not files(name)[0].name.endswith("-none-any.whl")]
    # the lock of the repository lacks the hashes of the wheels that were built here
    pins = (
        " \\\n    ".join([entry.split()[0], *(f"--hash=sha256:{sha256(path)}" for path in files(name))])
        for name, entry in locked.items()
    )
    (directory / "requirements.lock").write_text("\n".join(pins) + "\n")
    shutil.copy(release.file("-py3-none-any.whl"), wheels)
    return directory


# ---- images and the chart


class Layout:
    """A directory in the OCI image layout."""

    def __init__(self, path: Path) -> None:
        self.path = path
        (path / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
        (path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    @staticmethod
    def name(descriptor: Mapping[str, Any]) -> str:
        return f"blobs/{descriptor['digest'].replace(':', '/')}"

    def read(self, descriptor: Mapping[str, Any]) -> Any:
        return json.loads((self.path / self.name(descriptor)).read_bytes())

    def add(self, media_type: str, content: bytes | Mapping[str, Any]) -> dict[str, Any]:
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        descriptor = {"mediaType": media_type, "digest": digest, "size": len(data)}
        (self.path / self.name(descriptor)).write_bytes(data)
        return descriptor

    def root(self) -> dict[str, Any]:
        (descriptor,) = json.loads((self.path / "index.json").read_text())["manifests"]
        return {key: descriptor[key] for key in ("mediaType", "digest", "size")}

    def save(self, root: Mapping[str, Any], name: str, target: Path, time_s: int) -> None:
        annotations = {"org.opencontainers.image.ref.name": name}
        index = {"schemaVersion": 2, "mediaType": INDEX, "manifests": [{**root, "annotations": annotations}]}
        (self.path / "index.json").write_text(json.dumps(index))
        pack(self.path, target, time_s, top=False)


def pull_base(base: str, arch: str) -> str:
    """Return the id of the base image for an architecture."""
    image = run("buildah", "pull", "--quiet", "--policy=always", f"--platform=linux/{arch}", base)
    found = run("buildah", "inspect", "--type=image", "--format={{.OCIv1.Architecture}}", image)
    if found != arch:
        raise Refused(f"BASE = {base!r}: has no image for {arch}; name an image with {' and '.join(MACHINES)}")
    return image


def native_base(bases: Mapping[str, str]) -> str:
    return bases[next(name for name, machine in MACHINES.items() if machine == platform.machine())]


def python_in(image: str) -> str:
    """Return the minor version of Python in a base image."""
    container = run("buildah", "from", "--quiet", "--pull-never", image)
    try:
        script = "import sys; print(*sys.version_info[:2], sep='.')"
        python = run("buildah", "run", container, "python3", "-c", script)
    finally:
        run("buildah", "rm", container)
    if python not in PYTHONS:
        raise Refused(f"BASE has Python {python}: name an image with Python {PYTHONS[0]} to {PYTHONS[-1]}")
    return python


def image_id(file: Path) -> str:
    return file.read_text().removeprefix("sha256:")


def build_image(release: Release, arch: str, bundle: Path, bases: Mapping[str, str], python: str) -> Layout:
    """Build the Dockerfile from the wheels of the bundle. Only its last stage is emulated."""
    context = release.work / arch / "context"
    shutil.copytree(release.source, context, symlinks=True)
    shutil.copy(bundle / "requirements.lock", context)
    (context / "dist").mkdir()
    wheel = Path(shutil.copy(release.file("-py3-none-any.whl"), context / "dist"))
    target = f"--target=/opt/tiflow/lib/python{python}/site-packages"
    arguments = {
        "BASE": bases[arch],
        "BUILD_BASE": native_base(bases),
        "PIP_OPTIONS": " ".join(["--no-index", "--find-links=/wheels", target, *platform_options(arch, python)]),
        "WHEEL": wheel.name,
        "VERSION": release.version,
        "REVISION": release.commit,
    }
    id_file = release.work / arch / "image-id"
    run(
        *("buildah", "build", "--pull-never", f"--iidfile={id_file}", f"--volume={bundle / 'wheels'}:/wheels:ro,z"),
        "--format=docker",  # the OCI format has no HEALTHCHECK
        *(f"--build-arg={name}={value}" for name, value in arguments.items()),
        *(f"--file={context / ENGINE}/docker/Dockerfile", context),
    )
    pushed = release.work / arch / "pushed"
    run("buildah", "push", "--quiet", "--disable-compression=false", image_id(id_file), f"dir:{pushed}")
    return save_image(release, arch, pushed)


def save_image(release: Release, arch: str, pushed: Path) -> Layout:
    """Write an OCI archive. It has the manifest.json of `docker save`, too, which docker before 25 needs."""
    layout = Layout(release.work / arch / "image")
    built = json.loads((pushed / "manifest.json").read_text())

    def add(media_type: str, descriptor: Mapping[str, Any]) -> dict[str, Any]:
        return layout.add(media_type, (pushed / descriptor["digest"].removeprefix("sha256:")).read_bytes())

    # skopeo would convert the configuration, and drop the health check
    config = add("application/vnd.oci.image.config.v1+json", built["config"])
    layers = [add("application/vnd.oci.image.layer.v1.tar+gzip", layer) for layer in built["layers"]]
    root = layout.add(MANIFEST, {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers})
    docker = {"Config": layout.name(config), "RepoTags": [release.image], "Layers": list(map(layout.name, layers))}
    (layout.path / "manifest.json").write_text(json.dumps([docker]))
    layout.save(root, release.image, release.file(f"-image-{arch}.tar"), release.time_s)
    return layout


def save_index(release: Release, images: Mapping[str, Layout]) -> None:
    layout = Layout(release.work / "index")
    for image in images.values():
        shutil.copytree(image.path / "blobs", layout.path / "blobs", dirs_exist_ok=True)
    manifests = [image.root() | {"platform": {"os": "linux", "architecture": arch}} for arch, image in images.items()]
    root = layout.add(INDEX, {"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests})
    layout.save(root, release.image, release.file("-image.oci.tar"), release.time_s)


def build_chart(release: Release) -> None:
    """Write the chart as `helm package` and `helm push` do, but without the current time."""
    chart = release.work / "chart" / "tiflow"
    shutil.copytree(release.source / ENGINE / "helm" / "tiflow", chart, ignore=shutil.ignore_patterns("ci"))
    replace(chart / "Chart.yaml", r"^(version|appVersion): .*", rf'\1: "{release.version}"')
    replace(chart / "values.yaml", r"^  repository: dataflow$", f"  repository: {release.repository}")
    replace(chart / "values.yaml", r"^  tag: test$", f'  tag: "{release.version}"')
    pack(chart, release.file(".tgz"), release.time_s, top=True)

    layout = Layout(release.work / "chart" / "oci")
    config = layout.add(
        "application/vnd.cncf.helm.config.v1+json", yaml.safe_load((chart / "Chart.yaml").read_text())
    )
    content = layout.add("application/vnd.cncf.helm.chart.content.v1.tar+gzip", release.file(".tgz").read_bytes())
    root = layout.add(MANIFEST, {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [content]})
    layout.save(root, release.version, release.file("-chart.oci.tar"), release.time_s)


# ---- SBOM


def python_component(metadata_file: bytes, qualifiers: str = "") -> dict[str, Any]:
    metadata = message_from_bytes(metadata_file)
    name = re.sub(r"[_.]", "-", metadata["Name"].lower())
    component = library(name, metadata["Version"], "pypi", qualifiers)
    classifiers = (one for one in metadata.get_all("Classifier", []) if one.startswith("License ::"))
    if expression := metadata["License-Expression"]:
        component["licenses"] = [{"expression": expression}]
    elif license := next(classifiers, None) or metadata["License"]:
        component["licenses"] = [{"license": {"name": license.rpartition(" :: ")[2].splitlines()[0]}}]
    return component


def wheel_components(wheels: Path) -> Iterator[dict[str, Any]]:
    for path in sorted(wheels.iterdir()):
        with zipfile.ZipFile(path) as wheel:
            name = next(name for name in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", name))
            component = python_component(wheel.read(name), f"?file_name={path.name}")
        component["hashes"] = [{"alg": "SHA-256", "content": sha256(path)}]
        yield component


def dashboard_components(source: Path) -> Iterator[dict[str, Any]]:
    licenses = (source / "tiflow/web/static/vendor/LICENSES.txt").read_text()
    for name, version in re.findall(r"^==== (.+)@(\S+),", licenses, re.MULTILINE):
        yield library(name, version, "npm")


def read_files(image: Layout, *patterns: str) -> dict[str, bytes]:
    """Return the content of the file that matches each pattern in the topmost layer that has such a file."""
    files = {}
    for layer in image.read(image.root())["layers"]:
        with tarfile.open(image.path / image.name(layer), "r|gz") as archive:
            for entry in archive:
                for pattern in patterns:
                    if fnmatch(entry.name.removeprefix("./"), pattern) and (file := archive.extractfile(entry)):
                        files[pattern] = file.read()
    return files


def image_components(image: Layout) -> Iterator[dict[str, Any]]:
    """Yield what the image contains besides the wheels: Debian's packages, and the pip for derived images."""
    status, version = "var/lib/dpkg/status", "etc/debian_version"
    pip = "opt/tiflow/lib/*/site-packages/pip-*.dist-info/METADATA"
    files = read_files(image, status, version, pip)
    if status not in files or version not in files:
        raise Refused("the image has no list of Debian packages for the SBOM: set BASE to an image based on Debian")
    yield python_component(files[pip])
    debian = files[version].decode().strip()
    yield {"type": "operating-system", "name": "debian", "version": debian}
    for package in map(message_from_bytes, files[status].strip().split(b"\n\n")):
        if package["Status"].endswith(" installed"):
            qualifiers = f"?arch={package['Architecture']}&distro=debian-{debian}"
            yield library(package["Package"], package["Version"], "deb/debian", qualifiers)


def library(name: str, version: str, kind: str, qualifiers: str = "") -> dict[str, Any]:
    purl = f"pkg:{kind}/{quote(name)}@{quote(version, safe=':')}{qualifiers}"
    return {"type": "library", "name": name, "version": version, "purl": purl, "bom-ref": purl}


def write_sbom(release: Release, arch: str, bundle: Path, image: Layout) -> None:
    components = [*wheel_components(bundle / "wheels"), *dashboard_components(release.source)]
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(release.time_s)),
            "component": {"type": "application", "name": "tiflow", "version": release.version},
            "properties": [{"name": "tiflow:commit", "value": release.commit}],
        },
        "components": [*components, *image_components(image)],
    }
    release.file(f"-{arch}.cdx.json").write_text(json.dumps(sbom, indent=1) + "\n")


# ---- bundles and signatures


def build_bundle(release: Release, arch: str, bundle: Path) -> None:
    for name, path in BUNDLED.items():
        (bundle / name).parent.mkdir(parents=True, exist_ok=True)
        if (release.source / path).is_dir():
            shutil.copytree(release.source / path, bundle / name, symlinks=True)
        else:
            shutil.copy(release.source / path, bundle / name)
    for name in ("docker-compose/base.yaml", "run-engine.sh"):
        replace(bundle / ENGINE / name, "dataflow:test", release.image)
    for suffix in (f"-image-{arch}.tar", ".tgz", f"-{arch}.cdx.json"):
        shutil.copy(release.file(suffix), bundle)
    (bundle / "client").mkdir()
    shutil.copy(release.out / f"tiflow_client-{release.version}-py3-none-any.whl", bundle / "client")
    pack(bundle, release.file(f"-linux-{arch}.tar.gz"), release.time_s, top=True)


def sign(file: Path, key: str) -> None:
    # not captured: ssh-keygen may ask for a passphrase, or for a touch of a hardware key
    argv = ["ssh-keygen", "-q", "-Y", "sign", "-n", SIGNATURE_NAMESPACE, "-f", key, str(file)]
    if subprocess.run(argv, check=False).returncode != 0:
        raise Refused(
            f"KEY = {key!r}: ssh-keygen cannot sign with it; name a private key, or a public key in ssh-agent"
        )


@contextmanager
def checked_out(version: str, repository: str) -> Iterator[Release]:
    """Copy the commit to a temporary directory, so that ignored files cannot get into the release."""
    commit, time_s = run("git", "log", "-1", "--format=%H %ct").split()
    os.environ["SOURCE_DATE_EPOCH"] = time_s
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="tiflow-release-") as name:
        work = Path(name)
        for directory in ("source", "out"):
            (work / directory).mkdir()
        run("git", "-c", "tar.umask=022", "archive", f"--output={work / 'source.tar'}", commit)
        run("tar", "--extract", "--file", work / "source.tar", "--directory", work / "source")
        yield Release(version, commit, int(time_s), repository, work / "source", work, work / "out")


def build(release: Release, key: str, base: str) -> None:
    (release.work / "probe").touch()
    sign(release.work / "probe", key)  # fail now, and not after the build
    log("wheels, sdist and chart")
    build_packages(release)
    build_chart(release)
    log(f"base image {base}")
    bases = {arch: pull_base(base, arch) for arch in MACHINES}
    python = python_in(native_base(bases))

    def build_for(arch: str) -> Layout:
        log(f"{arch}: wheels of the dependencies")
        bundle = collect_wheels(release, arch)
        log(f"{arch}: image")
        image = build_image(release, arch, bundle, bases, python)
        log(f"{arch}: SBOM and bundle")
        write_sbom(release, arch, bundle, image)
        build_bundle(release, arch, bundle)
        return image

    try:
        with ThreadPoolExecutor() as threads:
            save_index(release, dict(zip(MACHINES, threads.map(build_for, MACHINES), strict=True)))
    finally:  # not earlier: this can also remove a base image that the other build needs
        for file in release.work.glob("*/image-id"):
            run("buildah", "rmi", image_id(file))
    sums = "".join(f"{sha256(path)}  {path.name}\n" for path in sorted(release.out.iterdir()))
    (release.out / "SHA256SUMS").write_text(sums)
    sign(release.out / "SHA256SUMS", key)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--key", required=True, help="SSH key that signs the checksums")
    parser.add_argument("--image", required=True, help="name of the image, without a tag")
    parser.add_argument("--base", required=True, help=f"base image: Debian with Python {PYTHONS[0]} or newer")
    options = parser.parse_args()
    key = os.path.expanduser(options.key)
    try:
        version = check_checkout()
        check_options(key, options.image)
        check_programs()
        with checked_out(version, options.image) as release:
            build(release, key, options.base)
            shutil.rmtree("dist", ignore_errors=True)
            shutil.move(release.out, "dist")
    except Refused as error:
        sys.exit(f"make release: {error}")
    log(f"tiflow {version} is in dist/:")
    for path in sorted(Path("dist").iterdir()):
        print(f"{path.stat().st_size / 1e6:8.1f} MB  {path.name}")


if __name__ == "__main__":
    main()
