from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import os
import subprocess
import sys
import tracemalloc
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from quiesce.participants.histories.archive_format import zstd
from quiesce.run.task_files import TaskFile, TaskFileError

TASKS = [{"id": "1", "task": "tea"}, {"id": "2", "task": "Café €5"}]
SAMPLES = {
    "t.csv": "id,task\r\n1,tea\r\n2,Café €5\r\n",
    "t.jsonl": '{"id":"1","task":"tea"}\n\n{"id":"2","task":"Café €5"}\n',
    "t.json": '[\n{"id":"1","task":"tea"},\n{"id":"2","task":"Café €5"}]',
}


@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_unicode_encodings_and_gzip_are_detected(files, name, mark, encoding) -> None:
    content = (mark + SAMPLES[name]).encode(encoding)
    assert files.read(name, content) == TASKS
    assert files.read(name, gzip.compress(content)) == TASKS
    assert files.read(f"{name}.gz", gzip.compress(content)) == TASKS


def zipped(content, *names):
    with zipfile.ZipFile(file := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name in names or ("tasks", "__MACOSX/._tasks"):
            archive.writestr(name, content)
    return file.getvalue()


COMPRESSORS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "XZ": lzma.compress,
    "zst": zstd.compress,
    "zip": zipped,
}


@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("extension", COMPRESSORS)
def test_a_compressed_file_opens_by_its_extension(files, name, extension) -> None:
    content = COMPRESSORS[extension](SAMPLES[name].encode())
    assert files.read(f"{name}.{extension}", content) == TASKS
    assert [task.fields for task in TaskFile(files.folder)] == TASKS
    files.write(name, SAMPLES[name])
    assert TaskFile(files.folder).files() == [files.folder / name]
    for damaged in (content[:-20], content[:12] + bytes(40) + content[52:]):
        assert "damaged" in files.error(f"{name}.{extension}", damaged)


def test_a_download_that_was_decompressed_under_its_name_is_read(files) -> None:
    assert files.read("t.csv.gz", SAMPLES["t.csv"]) == TASKS


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_an_undecodable_byte_far_down_is_reported_with_its_line(files, compress, mark) -> None:
    content = mark + b"task\n" + "é€\n".encode() * 9000 + b"caf\xe9\n" + b"a\n" * 9000
    assert files.error("t.csv", compress(content)).startswith("line 9002:")


@pytest.mark.parametrize("name", SAMPLES)
def test_a_legacy_encoding_needs_its_flag(files, name) -> None:
    content = SAMPLES[name].encode("cp1252")
    message = files.error(name, content)
    assert message.startswith("line 3:")
    assert "Café €5" in message
    assert "--encoding cp1252" in message
    assert files.read(name, content, "--encoding cp1252") == TASKS


@pytest.mark.parametrize("appended", ["Café au lait\n", "Café au laits\n"])
@pytest.mark.parametrize(
    ("first", "second", "flags"),
    [("cp1252", "utf-8", "--encoding cp1252"), ("utf-16", "utf-8", ""), ("utf-8", "utf-16", "")],
)
def test_text_appended_in_another_encoding_is_an_error(
    files, first, second, flags, appended
) -> None:
    content = "task\nCafé\n".encode(first) + appended.encode(second)
    assert files.error("t.csv", content, flags).startswith("line 3:")


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("t.jsonl", b"", "no tasks"),
        ("t.parquet", b"", "no tasks"),
        ("t.csv", b"\xef\xbb\xbf\r\n", "no tasks"),
        ("t.csv", b"id,task\n,\n", "no tasks"),
        ("t.json", b"[]", "no tasks"),
        ("t.json", b'{"data": []}', "no tasks"),
        ("t.xlsx", b"PK\x03\x04\x14\x00", "Excel"),
        ("t.csv", b"\xd0\xcf\x11\xe0\xa1\xb1", "Excel"),
        ("t.jsonl", b"\x28\xb5\x2f\xfd\x00", "Decompress"),
        ("t.parquet", b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        ("t.csv", b"\n<!DOCTYPE html>", "HTML"),
        ("t.csv", b"```csv\nid,task\n", "code fence"),
        ("t.txt", b"Hello, world\nGoodbye, world\n", "--columns task"),
        ("t.jsonl", b"Hello, world\nGoodbye, world\n", "--columns task"),
        ("t.jsonl.gz", gzip.compress(b'{"a":1}\n' * 9, mtime=0)[:-6], "incomplete"),
        ("t.zip", zipped(b"task\na", "a.csv", "b.csv"), "Unpack"),
        ("t.parquet.xz", lzma.compress(b"PAR1\x15"), "Decompress"),
    ],
)
def test_a_file_without_readable_tasks_is_explained(files, name, content, cause) -> None:
    assert cause in files.error(name, content)


def test_only_a_regular_file_is_opened(tmp_path) -> None:
    os.mkfifo(tmp_path / "fifo")
    for name, cause in {".": "is a folder", "fifo": "is a pipe", "gone": "No such file"}.items():
        with pytest.raises(TaskFileError, match=cause):
            list(TaskFile(tmp_path / name))


@pytest.mark.parametrize(
    "flags",
    [
        "--delimiter ;;",
        "--encoding klingon",
        "--encoding base64",
        "--decimal x",
        "--header-line 0",
        "--columns a,a",
    ],
)
def test_an_invalid_flag_is_named(files, flags) -> None:
    assert flags.split()[0] in files.error("t.csv", SAMPLES["t.csv"], flags)


@pytest.mark.parametrize(
    "appended",
    [b"a;b;c\n" * 99, b"id,task\n1,a\n", b'{"a":1}\n', b'["a"]\n', b'"open\n'],
)
@pytest.mark.parametrize(
    ("name", "content"),
    [
        *SAMPLES.items(),
        ("t.csv", "task\na, b\n"),
        ("t.csv", "Aufgabe\na\n"),
        ("t.json", '{"data":["a","b"]}\n'),
        ("t.jsonl", '{"id":1,"cases":[{"a":1}]}\n'),
    ],
)
def test_appending_never_changes_earlier_tasks(files, name, content, appended) -> None:
    before, after = list(files.write(name, content)), []
    with suppress(TaskFileError):
        after.extend(files.write(name, content.encode() + appended))
    assert after[: len(before)] == before


def numbered(layout: str, count: int) -> str:
    tasks = [{"id": str(number), "task": "x" * 200} for number in range(count)]
    if layout == "csv":
        return "id,task\n" + "".join(f"{task['id']},{task['task']}\n" for task in tasks)
    if layout == "array":
        return json.dumps(tasks)
    if layout == "wrapper":
        return json.dumps({"data": tasks})
    indent = 1 if layout == "indented" else None
    return "".join(json.dumps(task, indent=indent) + "\n" for task in tasks)


LAYOUTS = ["csv", "lines", "indented", "array", "wrapper"]


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.sampled(2)
def test_memory_does_not_grow_with_the_file(files, layout, compress) -> None:
    content = numbered(layout, 20_000).encode()
    task_file = files.write("t", compress(content))
    tracemalloc.start()
    try:
        count = sum(1 for _ in task_file)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == 20_000
    assert peak < len(content) / 5


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_first_task_comes_before_the_end_is_read(files, layout) -> None:
    truncated = gzip.compress(numbered(layout, 5000).encode())[:-100]
    tasks = iter(files.write("t", truncated))
    assert next(tasks).fields["id"] == "0"
    with pytest.raises(TaskFileError, match="after line"):
        list(tasks)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_iterators_are_independent_across_threads(files, layout) -> None:
    task_file = files.write("t", numbered(layout, 2000))
    iterators = [iter(task_file) for _ in range(4)]
    assert {next(tasks).fields["id"] for tasks in iterators} == {"0"}
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(list, iterators)) == [list(task_file)[1:]] * 4


def test_importing_does_not_load_pyarrow() -> None:
    code = "import sys, quiesce.run.task_files; sys.exit('pyarrow' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("name", "start"),
    [("t.jsonl", '{"a":['), ("t.jsonl", '{}\n{"a":"'), ("t.json", '[{"a":['), ("t.csv", "id\n")],
)
def test_an_oversized_record_is_refused_before_its_end(files, monkeypatch, name, start) -> None:
    for module in ("json_reader", "text"):
        monkeypatch.setattr(f"quiesce.run.task_files.{module}.MAX_RECORD_SIZE", 100_000)
    truncated = gzip.compress(start.encode() + b"1," * 2_000_000)[:-100]
    assert "larger than" in files.error(name, truncated)
