"""An item is refused in a script, and accepted in the other arguments of the same program."""

import shlex

import pytest

from tiflow.spec.model import Command
from tiflow.spec.placeholders import Values, fill_command


def filled(line: str, item: str, stdin: str = "", *, is_stored: bool = False) -> Command:
    command = Command(argv=tuple(shlex.split(line)), stdin=stdin)
    return fill_command(command, {}, {}, Values(item), None, trusts_whitespace=is_stored)[0]


@pytest.mark.parametrize(
    "line",
    [
        "sed s/x/{item}/ file",
        "sudo /bin/sed -i -e s/a/b/ -e s/x/{item}/ file",
        "sed --expression=s/x/{item}/ file",
        "awk -F , -v a=1 /{item}/{print} file",
        "other $1=={item}",
        "jq -r --arg a b .{item} file",
        "flock lock -c /bin/{item}",
        "su ada --command=/bin/{item}",
        "ssh host cat {item}",
        "sed -es/a/{item}/",
        "sed -i '' -l 5 s/a/{item}/ file",
        "su -lc ./{item}",
        "flock -w 5 lock -c ./{item}",
        "jq --indent 1 .{item}",
    ],
)
def test_a_script_takes_only_a_plain_word(line: str):
    assert filled(line, "a.txt").argv == tuple(shlex.split(line.replace("{item}", "a.txt")))
    with pytest.raises(ValueError, match="run as code"):
        filled(line, "a;b")
    assert "a;b" in " ".join(filled(line, "a;b", is_stored=True).argv)


def test_the_standard_input_may_be_a_script():
    assert filled("sh", "a;b", "{item}\n").stdin == "a;b\n"
    assert filled("python app.py", "Jan Müller", "name={item}").stdin == "name=Jan Müller"
    with pytest.raises(ValueError, match="run as code"):
        filled("sh", "a;b", "/bin/{item}")


@pytest.mark.parametrize(
    ("line", "plain", "hostile", "remedy"),
    [
        ("sed s/x/{item}/", "a@b.de", "a/w/tmp/b", "delimiter"),
        ("sed /{item}/d", "12:30", "a/w/tmp/b", "delimiter"),
        ("sed -e s,/x,{item},", "/usr/local", "a,e", "delimiter"),
        ("ssh {item} uptime", "ada@host-1", "-oProxyCommand=/bin/true", "stdin"),
    ],
)
def test_a_plain_word_can_be_code_too(line: str, plain: str, hostile: str, remedy: str):
    assert plain in " ".join(filled(line, plain).argv)
    with pytest.raises(ValueError, match=remedy):
        filled(line, hostile)


@pytest.mark.parametrize(
    "line",
    [
        "sed -n 1p in/{item}",
        "sed -i -e s/a/b/ in/{item}",
        "awk -f sum.awk in/{item}",
        "awk -v name={item} -F , {print} in/{item}",
        "jq -e --arg name in/{item} .a in/{item}",
        "flock lock gzip in/{item}",
        "gzip -c in/{item}",
        "flock lock wc -c ./{item}",
        "sudo rsync -e ssh backup/ {item}",
        "tar -C /backup/ssh -xf in/{item}",
        "grep sed logs/{item}",
        "sed --file=x.sed in/{item}",
        "awk -fsum.awk in/{item}",
        "cp {item} --target=out/{item}.pdf",
    ],
)
def test_other_arguments_take_any_item(line: str):
    assert "O'Brien (1)" in filled(line, "O'Brien (1)").argv[-1]
