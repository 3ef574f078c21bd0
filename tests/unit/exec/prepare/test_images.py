"""The names of images, their unpacking, and the libraries of GPUs. tests/system/executors runs real containers."""

import json
import tarfile
from io import BytesIO
from pathlib import Path

import pytest

from tiflow.client.shipping import checks
from tiflow.config.images import ImagesConfig, check_images
from tiflow.errors import InvalidArgument
from tiflow.exec.prepare.images import contents
from tiflow.exec.prepare.images.pull import unpack
from tiflow.spec.failures import CannotRun
from tiflow.spec.images import full_name
from tiflow.spec.job_file import with_options
from tiflow.spec.model import Command, JobSpec, Selector, TaskSpec


def job_of(*argv: str) -> JobSpec:
    return JobSpec("job", TaskSpec(Command(argv)))


@pytest.mark.parametrize(
    ("name", "full"),
    [
        ("python", "docker.io/library/python:latest"),
        ("team/app:1.2", "docker.io/team/app:1.2"),
        ("localhost:5000/app", "localhost:5000/app:latest"),
        (f"a.example/b/c:1@sha256:{'0' * 64}", f"a.example/b/c@sha256:{'0' * 64}"),
        ("dir:etc", "docker.io/library/dir:etc"),
    ],
)
def test_names_are_completed(name: str, full: str):
    assert full_name(name) == full


@pytest.mark.parametrize("name", ["", "--help", "dir:/etc", "oci-archive:1/x", "docker://a", "a b", "a\n", "a" * 513])
def test_options_and_transports_are_not_names(name: str):
    with pytest.raises(InvalidArgument, match="must be the name of an image"):
        with_options(job_of("true"), {"image": name})


def test_an_image_keeps_its_selector_and_conflicts_with_packages():
    job = with_options(with_options(job_of("true"), {"image": "python"}), {"selectors": ["zone"]})
    replaced = with_options(job, {"image": "a.example/b", "selectors": ["zone"]})

    for one, name in ((job, "docker.io/library/python:latest"), (replaced, "a.example/b:latest")):
        allows = Selector("images.allowed", "allows", (name,))
        assert one.task.selectors == (Selector("zone", "exists"), Selector("containers", "exists"), allows)
    with pytest.raises(InvalidArgument, match="conflicts with packages"):
        checks.check(with_options(job, {"packages": ["numpy"]}))


@pytest.mark.parametrize("pattern", ["python:*", "docker.io/library/python", "team/*", "a.example/b:1 *"])
def test_a_pattern_that_cannot_match_is_refused(pattern: str):
    with pytest.raises(InvalidArgument, match="must match full names"):
        check_images(ImagesConfig(allowed=(pattern,)), str)


def test_a_pattern_for_registries_does_not_match_a_path():
    config = ImagesConfig(allowed=("*.example.com/*",))

    assert config.allows("a.example.com/team/app:1")
    assert not config.allows("other.org/a.example.com/app:1")


@pytest.mark.parametrize(
    ("argv", "warns"),
    [
        (["docker", "-H", "unix:///run/docker.sock", "run", "--rm", "busybox"], True),
        (["sh", "-c", "cd x && /usr/bin/podman container run busybox"], True),
        (["docker", "build", "-t", "run", "."], False),
    ],
)
def test_a_command_that_starts_a_container_gets_a_warning(argv: list[str], warns: bool, caplog):
    checks.check(job_of(*argv))

    assert ("set the option `image`" in caplog.text) == warns


def archive_of(*entries: tuple[str, bytes, str]) -> BytesIO:
    data = BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name, kind, link in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname, entry.mode = kind, link, 0o4700
            archive.addfile(entry)
    data.seek(0)
    return data


@pytest.mark.parametrize(
    "entries",
    [
        [("../new", tarfile.REGTYPE, "")],
        [("out", tarfile.SYMTYPE, ".."), ("out/new", tarfile.REGTYPE, "")],
        [("out", tarfile.SYMTYPE, "../new"), ("out", tarfile.REGTYPE, "")],
        [("out", tarfile.LNKTYPE, "../key")],
    ],
)
def test_an_image_cannot_reach_files_outside_of_it(tmp_path: Path, entries):
    (tmp_path / "key").touch()

    with pytest.raises((tarfile.TarError, FileExistsError)):
        unpack(archive_of(*entries), f"{tmp_path}/root", 1 << 20)

    assert not (tmp_path / "new").exists()


def test_an_image_has_no_devices_no_setuid_programs_and_a_limited_size(tmp_path: Path):
    entries = ("disk", tarfile.BLKTYPE, ""), ("su", tarfile.REGTYPE, ""), ("same", tarfile.LNKTYPE, "su")

    unpack(archive_of(*entries), f"{tmp_path}/root", 1 << 20)

    assert {one.name: one.stat().st_mode for one in tmp_path.glob("root/*")} == {"su": 0o100755, "same": 0o100755}
    with pytest.raises(SystemExit):
        unpack(archive_of(*entries), f"{tmp_path}/small", 5_000)


def test_the_libraries_of_the_gpu_driver_are_found_by_their_short_names(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(contents, "NVIDIA_DEVICE", str(tmp_path))
    monkeypatch.setattr(contents, "CDI_DIRECTORIES", [tmp_path])
    with pytest.raises(CannotRun, match="nvidia-ctk cdi generate"):
        contents.for_gpus({})
    library = tmp_path / "libcuda.so.550.1"
    library.touch()
    (tmp_path / "libcuda.so.1").symlink_to(library.name)
    edits = {"mounts": [{"hostPath": str(library), "containerPath": "/lib/libcuda.so.550.1"}]}
    (tmp_path / "nvidia.json").write_text(json.dumps({"kind": "nvidia.com/gpu", "containerEdits": edits}))

    env, mounts = contents.for_gpus({"LD_LIBRARY_PATH": "/own"})

    assert env == {"LD_LIBRARY_PATH": "/own:/.tiflow/driver"}
    assert {one.source for one in mounts} == {str(library)}
    assert {"/.tiflow/driver/libcuda.so.1", "/lib/libcuda.so.550.1"} <= {one.target for one in mounts}
