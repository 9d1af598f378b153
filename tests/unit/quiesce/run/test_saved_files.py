"""A run's files travel in its snapshots."""

from contextlib import asynccontextmanager

from quiesce import Config, Engine, FolderStore
from quiesce.run.saved_files import CHUNK_BYTES, SavedFiles
from quiesce.storage.disk.line_file import write_atomically

LINE = '{"text": "ü"}\n'.encode() + b"\xff\n"


@asynccontextmanager
async def engine_of(root, files):
    engine = Engine(Config(), FolderStore(root), [files])
    try:
        yield engine
    finally:
        await engine.close()


async def installed(root, folder):
    files = SavedFiles(folder)
    async with engine_of(root, files) as engine:
        await engine.restore()
        return files.install()


async def test_only_another_folder_gets_the_saved_files(tmp_path):
    here, there = tmp_path / "here", tmp_path / "there"
    here.mkdir()
    there.mkdir()
    results = here / "results.jsonl"
    content = LINE * (CHUNK_BYTES // 8)
    results.write_bytes(content.upper())
    async with engine_of(tmp_path / "root", SavedFiles(here)) as engine:
        await engine.restore(if_none="start")
        await engine.save()
        write_atomically(results, [content])
        await engine.save()
        with results.open("ab") as file:
            file.write(LINE)
        await engine.save()
    results.write_bytes(b"newer\n")
    (there / "retried.jsonl").write_bytes(b"stale\n")

    assert not await installed(tmp_path / "root", here)
    assert results.read_bytes() == b"newer\n"
    assert await installed(tmp_path / "root", there)
    assert (there / "results.jsonl").read_bytes() == content + LINE
    assert not (there / "retried.jsonl").exists()
