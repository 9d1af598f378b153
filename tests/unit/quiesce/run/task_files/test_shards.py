"""Folders and globs of shards, and the folders of `save_to_disk`."""

import json
import shlex

import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest

from quiesce.run.task_files import TaskFile, TaskFileError


def write(folder, *names):
    """Write a file for each name, with one task that has this name."""
    for name in names:
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        table = pa.table({"q": [name]})
        if path.suffix == ".parquet":
            pyarrow.parquet.write_table(table, path)
        elif path.suffix == ".arrow":
            with pa.ipc.new_stream(path, table.schema) as stream:
                stream.write_table(table)
        elif path.suffix == ".feather":
            pyarrow.feather.write_feather(table, path)
        else:
            path.write_text(json.dumps({"q": name}) + "\n")


def save_to_disk(folder, *names):
    write(folder, *names, "cache-0123456789abcdef.arrow")
    (folder / "dataset_info.json").write_text("{}")
    (folder / "state.json").write_text(
        json.dumps({"_data_files": [{"filename": n} for n in names]})
    )


def read(path, **options):
    return [task.fields["q"] for task in TaskFile(path, **options)]


@pytest.mark.parametrize(
    "names",
    [
        ("part-2.jsonl", "part-10.jsonl"),
        tuple(f"data/test-0000{n}-of-00002-{n}a3f09c1b77e4d2c.parquet" for n in range(2)),
    ],
)
def test_shards_are_read_in_the_order_of_their_numbers(tmp_path, names):
    write(tmp_path, *names, "README.md", "dataset_infos.json", "._part-1.jsonl", ".cache/x.json")
    first, second = (tmp_path / name for name in names)
    assert read(tmp_path) == read(first.parent / "[pt]*") == list(names)
    assert read(second, more_paths=(first,)) == list(names)


def test_a_file_whose_name_looks_like_a_glob_is_read(tmp_path):
    write(tmp_path, "t[1].feather")
    assert read(tmp_path / "t[1].feather") == ["t[1].feather"]


@pytest.mark.parametrize(
    ("names", "problem"),
    [
        (("test-0.parquet", "train-0.parquet"), r"'test-\*.parquet', 'train-\*.parquet'.*--split"),
        (("tasks.jsonl", "answers.jsonl"), "Cannot tell which files"),
        (("2023/test.jsonl", "2024/test.jsonl"), "Cannot tell which files"),
        (("t-00000-of-00003.jsonl", "t-00002-of-00003.jsonl"), "2 shards, but their names say 3"),
        (("README.md",), "neither task files"),
    ],
)
def test_a_folder_without_one_complete_data_set_is_refused(tmp_path, names, problem):
    write(tmp_path, *names)
    with pytest.raises(TaskFileError, match=problem):
        read(tmp_path)


def test_a_split_is_a_word_of_the_names(tmp_path):
    write(tmp_path, "gsm_test.jsonl", "latest.jsonl", "train/0.jsonl")
    assert read(tmp_path, split="test") == ["gsm_test.jsonl"]
    assert read(tmp_path, split="train") == ["train/0.jsonl"]


def test_errors_name_the_shard_or_the_glob(tmp_path):
    write(tmp_path, "0.jsonl")
    (tmp_path / "1.jsonl").write_text('{"q": 1}\n{"q": \n')
    with pytest.raises(TaskFileError, match=r"1\.jsonl, line 2"):
        read(tmp_path)
    with pytest.raises(TaskFileError, match="No file matches"):
        read(tmp_path / "*.csv")


def test_a_saved_data_set_is_read_from_the_files_that_it_lists(tmp_path):
    save_to_disk(tmp_path / "test", "b.arrow", "a.arrow")
    (tmp_path / "dataset_dict.json").write_text('{"splits": ["test"]}')
    assert read(tmp_path / "test") == read(tmp_path) == ["b.arrow", "a.arrow"]

    save_to_disk(tmp_path / "train", "c.arrow")
    (tmp_path / "dataset_dict.json").write_text('{"splits": ["train", "test"]}')
    assert read(tmp_path, split="train") == ["c.arrow"]
    for split in (None, "dev"):
        with pytest.raises(TaskFileError, match=r"'train', 'test'.*--split"):
            read(tmp_path, split=split)


def test_a_harbor_folder_is_not_taken_for_shards(tmp_path):
    write(tmp_path, "registry.json")
    assert not TaskFile(tmp_path).is_harbor
    write(tmp_path, "suite/hello/task.toml")
    assert TaskFile(tmp_path).is_harbor


@pytest.mark.parametrize(
    "stems",
    [
        "t_v1,t_v2",
        "t.V01,t.V02",
        "t-rev-1,t-rev-2",
        "v1-part-0,v2-part-0",
    ],
)
def test_files_that_may_be_versions_need_the_glob_that_the_error_names(tmp_path, stems):
    write(tmp_path, *(names := [f"{stem}.jsonl" for stem in stems.split(",")]))
    with pytest.raises(TaskFileError, match="versions") as caught:
        read(tmp_path)
    assert read(shlex.split(str(caught.value)[:-1])[-1]) == names


@pytest.mark.parametrize(
    "stems",
    [
        "dev1,dev2",
        "conv1,conv2",
        "arxiv2023,arxiv2024",
        "section_1.1,section_1.2",
        "final_0,final_1",
        "t_v2_0,t_v2_1",
        "t.003,t.007",
        "3,7",
        "t_0-99,t_100-199",
        "t_2023,t_2024",
        "t_2024-01-01,t_2024-01-02",
        "t_100,t_1000",
    ],
)
def test_files_with_a_counter_are_shards(tmp_path, stems):
    write(tmp_path, *(names := [f"{stem}.jsonl" for stem in stems.split(",")]))
    assert read(tmp_path) == names


def exam(topic, count=10, column="question", first_id=1, answer="yes"):
    return [
        {"id": first_id + n, "system": "Think. " * 9, column: f"On {topic} {n}", "answer": answer}
        for n in range(count)
    ]


def write_tasks(folder, stems, *files):
    for stem, tasks in zip(stems.split(","), files, strict=True):
        (folder / f"{stem}.jsonl").write_text("\n".join(map(json.dumps, tasks)))


@pytest.mark.parametrize(
    ("stems", "old", "new"),
    [
        ("tV01,tV02", exam("a"), exam("a", answer="no")),
        ("t-1.0,t-1.1", exam("a"), exam("a", answer="no")),
        ("t (1),t (2)", exam("a"), exam("a")),
        ("t_1,t_2", exam("a"), exam("a", first_id=50, answer="no")[::-1]),
        ("t_2023,t_2024", exam("a", column="Frage"), exam("a", column="Frage", answer="no")),
        ("t_10,t_100", exam("a"), exam("a", 100)),
        ("00,01", [{"seed": 1}], [{"seed": 1}, {"seed": 2}]),
    ],
)
def test_numbered_files_that_repeat_tasks_are_versions(tmp_path, stems, old, new):
    write_tasks(tmp_path, stems, old, new)
    with pytest.raises(TaskFileError, match="versions") as caught:
        next(iter(TaskFile(tmp_path)))
    assert [task.fields for task in TaskFile(shlex.split(str(caught.value)[:-1])[-1])] == old + new


@pytest.mark.parametrize(
    ("stems", "files"),
    [
        ("t_1,t_2", [exam("a"), exam("b", first_id=11) + exam("a", 1)]),
        ("t_1,t_2", [[{"level": n % 3} for n in range(9)]] * 2),
        ("t_2023,t_2024", [exam("a"), exam("b")]),
        ("t_1,t_2", [exam("a"), exam("b")]),
        ("part-1,part-2", [exam("a")] * 2),
        ("t_1,t_2,t_3", [[{"prompt": "Win.", "seed": n}] for n in range(3)]),
    ],
)
def test_shards_may_have_some_values_in_common(tmp_path, stems, files):
    write_tasks(tmp_path, stems, *files)
    assert len(list(TaskFile(tmp_path))) == sum(map(len, files))


def test_a_split_chooses_a_version(tmp_path):
    write(tmp_path, "t_v1.jsonl", "t_v2.jsonl")
    assert read(tmp_path, split="v2") == ["t_v2.jsonl"]


def test_a_delta_table_with_removed_files_is_refused(tmp_path):
    write(tmp_path, "part-0.parquet", "_delta_log/0.json")
    assert read(tmp_path) == ["part-0.parquet"]
    (tmp_path / "_delta_log/1.json").write_text('{"remove":{"path":"part-0.parquet"}}')
    with pytest.raises(TaskFileError, match="Delta"):
        read(tmp_path)


@pytest.mark.parametrize("content", ["", "\n", '""\n', "q\n", "[]"])
def test_an_empty_shard_is_skipped(tmp_path, content):
    (tmp_path / "0.csv").write_text(content)
    (tmp_path / "1.csv").write_text("q\na\n")
    assert read(tmp_path) == ["a"]


def test_a_parquet_shard_without_a_schema_is_damaged(tmp_path):
    write(tmp_path, "1.parquet")
    (tmp_path / "0.parquet").touch()
    with pytest.raises(TaskFileError, match="0 bytes"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("given", "fields"),
    [("", {"n": 7}), ("*/*", {"n": 7}), ("n=7", {}), ("n=7/tasks.jsonl", {})],
)
def test_only_the_folders_within_a_data_set_are_partitions(tmp_path, given, fields):
    write(tmp_path / "lr=1", "n=7/tasks.jsonl")
    [task] = TaskFile(tmp_path / "lr=1" / given)
    assert task.fields == {"q": "n=7/tasks.jsonl", **fields}


def write_json(folder, contents):
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps(content, indent=1))


@pytest.mark.parametrize("names", ["t_1,t_2,t_10", "0a1b2c3d,c4d9e8ab,fe00aa11", "a/t,b/t,c/t"])
@pytest.mark.parametrize(
    "task",
    [
        lambda n: {"train": [{"input": [[n]]}], "test": [{"input": [[0]]}]},
        lambda n: {"prompt": str(n), "examples": [{"question": "a"}]},
        lambda n: {"id": n, "user_scenario": {"goal": "a"}, "actions": [{"name": "move"}]},
        lambda n: {"scenario": {"goal": n}, "checks": {"actions": [{"name": "move"}]}},
        lambda n: {"level": n, "steps": [{"name": "move"}], f"optional_{n}": True},
    ],
)
def test_a_json_file_for_each_task_is_a_list_of_tasks(tmp_path, names, task):
    files = {f"{name}.json": task(n) for n, name in enumerate(names.split(","))}
    write_json(tmp_path, files)
    for given in (tmp_path, tmp_path / "**/*.json"):
        assert [task.fields for task in TaskFile(given)] == [*files.values()]


@pytest.mark.parametrize("names", ["t_1,t_2", "algebra,geometry"])
@pytest.mark.parametrize(
    "table",
    [
        {"name": "set", "examples": [{"input": "a"}]},
        {"name": "set", "entries": [{"question": "a"}]},
        {"id": "algebra", "questions": [{"question": "a"}, {"question": "b"}]},
        {"results": [{"q": "a"}]},
        {"task": {"0": "a"}, "answer": {"0": 1}},
        {"task": ["a", "b"], "answer": [1, 2]},
        {"q1": {"q": "a"}, "q2": {"q": "b", "hint": "c"}},
        {"0": "a", "1": "b"},
        {"columns": ["task"], "data": [["a"]]},
    ],
)
def test_a_table_in_each_json_file_is_not_taken_for_a_task(tmp_path, names, table):
    write_json(tmp_path, {f"{name}.json": table for name in names.split(",")})
    with pytest.raises(TaskFileError, match="one task or a collection"):
        read(tmp_path)


@pytest.mark.parametrize("names", ["part-1,part-2", "my_train,my_test", "train/t,test/t"])
def test_a_file_that_is_named_like_a_split_or_a_shard_is_not_taken_for_a_task(tmp_path, names):
    table = {"name": "set", "cases": [{"q": "a"}]}
    write_json(tmp_path, {f"{name}.json": table for name in names.split(",")})
    for given in (tmp_path, tmp_path / "**/*.json"):
        with pytest.raises(TaskFileError):
            read(given)


def test_json_shards_may_still_be_lists_and_wrappers(tmp_path):
    write_json(tmp_path, {"part-1.json": {"data": [{"q": 1}, {"q": 2}]}, "part-2.json": [{"q": 3}]})
    assert read(tmp_path) == [1, 2, 3]


@pytest.mark.parametrize(
    ("others", "problem"),
    [
        ({"config.json": {"name": "set", "version": 1}}, "missing in 'config.json'"),
        ({"all.json": [{"name": "a", "q": 1}] * 2}, "Cannot tell which files"),
        ({"test/c.json": {"name": "c", "q": 1}}, "Cannot tell which files"),
    ],
)
def test_other_files_among_those_of_single_tasks_are_refused(tmp_path, others, problem):
    write_json(tmp_path, {f"{name}.json": {"name": name, "q": 1} for name in "ab"} | others)
    with pytest.raises(TaskFileError, match=problem):
        read(tmp_path)
