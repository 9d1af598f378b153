"""Each reader of task files, against the libraries that write such files."""

import csv
import json
import tempfile
import zipfile
from pathlib import Path

import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.run.task_files import TaskFile, TaskFileError
from tests.sampling import EXAMPLES

pytestmark = pytest.mark.frameworks

TRICKY = st.sampled_from(["Paris", "5", "null", '"a"', "[1]", "a,b;c\t", "a\nb", " é😀 "])
TEXTS = TRICKY | st.text(st.characters(codec="utf-8", min_codepoint=1), max_size=8)
CELLS = TRICKY | st.text("ab01 ,\"'<&%/\n", max_size=6).filter(str.strip)
NUMBERS = st.integers(-(10**9), 10**9)
FEWER = settings(max_examples=EXAMPLES // 3)
ENGINES = st.sampled_from(["openpyxl", "xlsxwriter"])


def json_values(texts):
    return st.recursive(
        st.none() | st.booleans() | NUMBERS | NUMBERS.map(lambda n: n / 8) | texts,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abc"), inner),
        max_leaves=5,
    )


def tables(**columns):
    rows = st.lists(st.tuples(*columns.values()), min_size=1, max_size=6)
    return rows.map(
        lambda rows: [
            {"id": f"q{number}", **dict(zip(columns, row, strict=True))}
            for number, row in enumerate(rows)
        ]
    )


def read(path, **options):
    return [task.fields for task in TaskFile(path, **options)]


def assert_same(tasks, expected):
    """Compare as JSON, in which 1, 1.0 and true differ."""
    assert json.dumps(tasks, sort_keys=True) == json.dumps(expected, sort_keys=True)


@pytest.fixture(scope="module")
def new_path(tmp_path_factory):
    parent = tmp_path_factory.mktemp("tasks")
    return lambda name: Path(tempfile.mkdtemp(dir=parent), name)


@pytest.fixture(scope="module")
def pd():
    import pandas

    return pandas


@given(
    tasks=tables(answer=json_values(TEXTS)),
    indent=st.sampled_from([None, 2]),
    escapes=st.booleans(),
)
def test_json_is_read_as_it_was_dumped(new_path, tasks, indent, escapes):
    for name, values in [("t.jsonl", tasks * 2), ("t.json", [tasks * 2])]:
        lines = (json.dumps(value, indent=indent, ensure_ascii=escapes) for value in values)
        (path := new_path(name)).write_text("\n".join(lines))
        assert_same(read(path), tasks * 2)


@given(
    tasks=tables(task=TEXTS, answer=TEXTS),
    dialect=st.sampled_from(["excel", "excel-tab", "unix"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_each_dialect_of_csv_is_read_as_it_was_written(new_path, tasks, dialect, encoding):
    with (path := new_path("t.csv")).open("w", encoding=encoding, newline="") as file:
        csv.writer(file, dialect).writerows([tasks[0], *map(dict.values, tasks)])
    assert read(path) == tasks


@st.composite
def arrow_types(draw, depth=2):
    """Draw a type, and a strategy for its values."""
    shape = draw(st.sampled_from(["leaf", "list", "struct", "map"] if depth else ["leaf"]))
    if shape == "leaf":
        leaves = {
            pa.bool_(): st.booleans(),
            pa.uint64(): st.integers(0, 2**64 - 1),
            pa.float32(): st.floats(width=32, allow_nan=False, allow_infinity=False),
            pa.large_string(): TEXTS,
            pa.string(): TEXTS,
        }
        kind = draw(st.sampled_from(list(leaves)))
        return kind, st.none() | leaves[kind]
    kind, values = draw(arrow_types(depth - 1))
    kind, values = {
        "list": (pa.list_(kind), st.lists(values, max_size=3)),
        "struct": (pa.struct({"a": kind}), st.fixed_dictionaries({"a": values})),
        "map": (pa.map_(pa.string(), kind), st.dictionaries(TEXTS, values, max_size=3)),
    }[shape]
    return kind, st.none() | values


@given(data=st.data(), rows=st.integers(1, 4))
def test_nested_arrow_values_are_read_as_they_were_written(new_path, data, rows):
    kind, values = data.draw(arrow_types())
    tasks = data.draw(tables(value=values, answer=json_values(TEXTS)))
    schema = pa.schema({"id": pa.dictionary(pa.int8(), pa.string()), "value": kind})
    answers = pa.array([json.dumps(task["answer"]) for task in tasks], pa.json_())
    table = pa.Table.from_pylist(tasks, schema).append_column("answer", answers)
    pq.write_table(table, path := new_path("t"), rows, store_schema=data.draw(st.booleans()))
    assert_same(read(path), tasks)
    pyarrow.feather.write_feather(table, path, chunksize=rows)
    assert_same(read(path), tasks)


@FEWER
@given(
    tasks=tables(
        answer=json_values(TRICKY),
        messages=st.lists(st.fixed_dictionaries({"content": json_values(TRICKY)}), max_size=2),
        grid=NUMBERS.map(lambda number: [[number, 1]]),
        label=st.integers(0, 1),
    )
)
def test_a_data_set_is_read_as_datasets_shows_it(new_path, tasks):
    import datasets

    features = datasets.Features(
        id=datasets.Value("string"),
        answer=datasets.Json(),
        messages=datasets.List({"content": datasets.Json()}),
        grid=datasets.Array2D((1, 2), "int64"),
        label=datasets.ClassLabel(names=["no", "yes"]),
    )
    check_data_set(datasets.Dataset.from_list(tasks, features), new_path)


@FEWER
@given(tasks=tables(answer=TRICKY | NUMBERS, call=st.dictionaries(st.sampled_from("ab"), TRICKY)))
def test_the_types_that_datasets_chooses_are_read_as_it_shows_them(new_path, tasks):
    import datasets

    (path := new_path("t.jsonl")).write_text("\n".join(map(json.dumps, tasks)))
    check_data_set(datasets.Dataset.from_json(str(path), cache_dir=path.parent), new_path)


def test_a_text_that_datasets_would_turn_into_a_number_stays_as_it_was_given(new_path):
    import datasets

    tasks = [{"answer": answer} for answer in ("007", "1.", "-", 5)]
    features = datasets.Features(answer=datasets.Json())
    datasets.Dataset.from_list(tasks, features).save_to_disk(folder := new_path("saved"))
    assert read(folder) == tasks


def check_data_set(data_set, new_path):
    data_set.save_to_disk(folder := new_path("saved"), num_shards=min(2, len(data_set)))
    assert_same(read(folder), list(data_set))
    data_set.to_parquet(path := new_path("t.parquet"))
    assert_same(read(path), list(data_set))


@given(tasks=tables(task=CELLS, answer=CELLS), engine=ENGINES)
def test_each_format_of_pandas_gives_the_rows_of_the_frame(new_path, pd, tasks, engine):
    frame = pd.DataFrame(tasks)
    indexed = frame.astype({"answer": "category"}).set_index("id")
    for name, write, options in [
        ("t.csv.gz", indexed.to_csv, {}),
        ("t.tsv.zip", indexed.to_csv, {"sep": "\t"}),
        ("t.parquet", indexed.to_parquet, {}),
        ("t.xlsx", indexed.to_excel, {"engine": engine, "startrow": 1, "startcol": 1}),
        ("t.json", indexed.to_json, {"orient": "table"}),
        ("t.jsonl", frame.to_json, {"orient": "records", "lines": True}),
    ]:
        write(path := new_path(name), **options)
        assert read(path) == tasks
    for orient in ("columns", "index", "split", "values"):
        frame.to_json(path := new_path("t.json"), orient=orient)
        with pytest.raises(TaskFileError):
            read(path)


@given(tasks=tables(task=st.sampled_from(['"a" b', '"a" or "b"', 'a "b"', '"a"', "a"])))
def test_a_tsv_file_without_quoting_is_read_as_in_pandas(new_path, pd, tasks):
    rows = [tasks[0], *map(dict.values, tasks)]
    (path := new_path("t.tsv")).write_text("\n".join(map("\t".join, rows)))
    assert read(path) == pd.read_csv(path, sep="\t").to_dict("records")
    assert read(path, quotes=False) == tasks


@given(tasks=tables(), start=NUMBERS, step=st.integers(1, 3))
def test_an_index_that_pandas_stores_as_a_range_is_a_field(new_path, pd, tasks, start, step):
    frame = pd.DataFrame(tasks, pd.RangeIndex(start, start + step * len(tasks), step, name="seed"))
    for write in (frame.to_parquet, frame.to_feather):
        write(path := new_path("t"))
        assert read(path) == frame.reset_index().to_dict("records")


def test_a_period_is_not_taken_for_its_number(new_path, pd):
    pd.DataFrame({"month": [pd.Period("2024-01")]}).to_parquet(path := new_path("t"))
    with pytest.raises(TaskFileError, match=r"pandas\.period"):
        read(path)


@given(tasks=tables(topic=st.none() | TEXTS.map("t{}".format), level=NUMBERS))
def test_partition_columns_are_fields(new_path, pd, tasks):
    frame = pd.DataFrame(tasks).astype({"topic": "string"})
    frame.to_parquet(folder := new_path("parts"), partition_cols=["topic", "level"])
    first, *others = folder.rglob("*.parquet")
    for found in (read(folder), read(folder / "*/*/*"), read(first, more_paths=tuple(others))):
        assert_same(sorted(found, key=lambda task: task["id"]), tasks)


def test_a_partition_column_keeps_the_type_that_pandas_recorded(new_path, pd):
    tasks = [{"task": "a", "answer": "42", "hard": False, "weight": 0.5}]
    pd.DataFrame(tasks).to_parquet(folder := new_path("parts"), partition_cols=[*tasks[0]][1:])
    assert_same(read(folder), tasks)


def test_a_folder_that_was_written_twice_is_refused(new_path, pd):
    frame = pd.DataFrame({"task": ["a", "b"], "topic": "sums"})
    folder = new_path("parts")
    for answer in ("old", "new"):
        frame.assign(answer=answer).to_parquet(folder, partition_cols=["topic"])
    with pytest.raises(TaskFileError, match="versions"):
        read(folder)


def test_the_sum_of_a_column_is_no_task(new_path):
    import xlsxwriter

    with xlsxwriter.Workbook(path := new_path("t.xlsx")) as book:
        sheet = book.add_worksheet()
        sheet.write_column("A1", ["task", "a", "b", "Gesamt"])
        sheet.write_column("B1", ["answer", 1, 2])
        sheet.write_formula("B4", "=SUM(B2:B3)", None, 3)
    with pytest.raises(TaskFileError, match="a total"):
        read(path)


@given(tasks=tables(a=st.sampled_from("xy"), b=st.sampled_from("xy"), task=CELLS), engine=ENGINES)
def test_a_merged_cell_belongs_to_each_of_its_rows(new_path, pd, tasks, engine):
    frame = pd.DataFrame(tasks).set_index(["a", "b", "id"])
    frame.to_excel(path := new_path("t.xlsx"), engine=engine)
    assert read(path) == tasks


@given(tasks=tables(answer=CELLS), engine=ENGINES, blank_rows=st.integers(1, 30))
def test_a_footnote_or_a_new_formula_is_refused(new_path, pd, tasks, engine, blank_rows):
    for cause, rows in {
        "a note": [*[{}] * blank_rows, {"id": "From our survey"}],
        "never calculated": [{"id": "last", "answer": "=6*7"}],
    }.items():
        pd.DataFrame(tasks + rows).to_excel(path := new_path("t.xlsx"), index=False, engine=engine)
        with pytest.raises(TaskFileError, match=cause):
            read(path)


@given(tasks=tables(task=TEXTS | st.just("_x0041_"), answer=NUMBERS.filter(bool)))
def test_xlsxwriters_texts_and_given_results_are_read(new_path, tasks):
    import xlsxwriter

    with xlsxwriter.Workbook(path := new_path("t.xlsx")) as book:
        sheet = book.add_worksheet()
        sheet.write_row(0, 0, list(tasks[0]))
        for row, task in enumerate(tasks, 1):
            sheet.write_string(row, 0, task["id"])
            sheet.write_string(row, 1, task["task"])
            sheet.write_formula(row, 2, f"={task['answer']}", None, task["answer"])
    assert read(path, column_types={"answer": "int"}) == tasks


@pytest.mark.parametrize(
    ("cell", "formula", "is_read"),
    [("A2", "=3-3", True), ("B2", "=1+1", False), ("A2", "=LEN(A1)", False)],
)
def test_a_zero_counts_if_formulas_like_it_were_given_results(new_path, cell, formula, is_read):
    import xlsxwriter

    with xlsxwriter.Workbook(path := new_path("t.xlsx")) as book:
        sheet = book.add_worksheet()
        sheet.write_row("A1", ["answer", "level"])
        sheet.write_formula(cell, formula, None, 0)
        sheet.write_formula("A3", "=6*7", None, 42)
    if is_read:
        assert [task["answer"] for task in read(path)] == [0, 42]
    else:
        with pytest.raises(TaskFileError, match=f"{cell} was never calculated"):
            read(path)


@pytest.mark.parametrize("mode", ["auto", "manual"])
def test_a_result_of_zero_counts_only_in_a_calculated_workbook(new_path, mode):
    import xlsxwriter

    with xlsxwriter.Workbook(path := new_path("t.xlsx")) as book:
        book.set_calc_mode(mode)
        sheet = book.add_worksheet()
        sheet.write("A1", "answer")
        sheet.write_array_formula("A2:A3", "{={1;0}}", None, 1)
    with pytest.raises(TaskFileError, match="A3 was never calculated"):
        read(path)
    with zipfile.ZipFile(path) as old, zipfile.ZipFile(saved := new_path("t.xlsx"), "w") as new:
        for name in old.namelist():
            content = old.read(name).replace(b'fullCalcOnLoad="1"', b"")
            new.writestr(name, content.replace(b'calcOnSave="0"', b""))
    assert read(saved) == [{"answer": 1}, {"answer": 0}]
