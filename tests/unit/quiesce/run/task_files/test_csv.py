from __future__ import annotations

import csv
import io

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

TASKS = [{"id": "007", "task": "a, b; c"}, {"id": "8", "task": 'say "hi"'}]
PLAIN = 'id,task\n007,"a, b; c"\n8,"say ""hi"""\n'
LAYOUTS = {
    "plain": PLAIN,
    "crlf": PLAIN.replace("\n", "\r\n"),
    "cr": PLAIN.replace("\n", "\r"),
    "doubled cr": PLAIN.replace("\n", "\r\r\n"),
    "semicolons": 'id;task\n007;"a, b; c"\n8;say "hi"',
    "tabs": 'id\ttask\n007\ta, b; c\n8\tsay "hi"\n',
    "sep line": '\ufeffsep=|\r\nid|task\r\n007|a, b; c\r\n8|say "hi"\r\n',
    "blank rows": "\n,\n" + PLAIN.replace("\n", "\n,\n  \n"),
    "empty columns": PLAIN.replace("\n", ",,\n"),
    "empty first column": ',id,task\n,007,"a, b; c"\n,8,say "hi"\n',
    "trailing separators in rows": 'id,task\n007,"a, b; c",\n8,say "hi",\n',
    "spaces after commas": 'id, task\n007, "a, b; c"\n8, say "hi"\n',
    "quoted names": PLAIN.replace("id,task", '"id","task "'),
    "title": "My tasks\n\n" + PLAIN,
    "padded titles": "My tasks,\nExported 2024-01-02,\n,\n" + PLAIN,
}


@pytest.mark.parametrize("name", ["t.csv", "t.TSV"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_tasks(files, layout, name) -> None:
    assert files.read(name, LAYOUTS[layout]) == TASKS


@pytest.mark.parametrize("name", ["t.jsonl", "t.txt", "t.xlsx"])
@pytest.mark.parametrize("layout", ["plain", "semicolons", "tabs", "sep line", "quoted names"])
def test_a_table_is_recognized_under_another_extension(files, layout, name) -> None:
    assert files.read(name, LAYOUTS[layout]) == TASKS


def test_line_breaks_in_cells_are_kept_and_counted(files) -> None:
    content = 'sep=,\n"task\ntext",id\n"a\r\n\nb",1\n\nc,2\n'
    assert [row["task\ntext"] for row in files.read("t.csv", content)] == ["a\r\n\nb", "c"]
    assert files.places("t.csv", content) == ["line 4", "line 8"]


def test_a_very_long_cell_is_read(files) -> None:
    assert files.read("t.csv", f"id,task\n1,{'x' * 2_000_000}")[0]["task"] == "x" * 2_000_000


@pytest.mark.parametrize("name", ["task", "Aufgabe"])
def test_a_single_column_is_never_split(files, name) -> None:
    content = f'{name}\nHello, world\na; b\tc, and so on.\n"x, ""y""\nz"\n'
    texts = ["Hello, world", "a; b\tc, and so on.", 'x, "y"\nz']
    assert files.read("t.csv", content) == [{name: text} for text in texts]


def test_names_may_have_punctuation_beside_a_common_name(files) -> None:
    content = "Sr. No.,Task,Done?\n1,a,no\n"
    assert files.read("t.csv", content) == [{"Sr. No.": "1", "Task": "a", "Done?": "no"}]


def test_row_numbers_from_pandas_are_named_index(files) -> None:
    assert files.read("t.csv", ",task\n0,a\n") == [{"index": "0", "task": "a"}]


@pytest.mark.parametrize(
    ("content", "line", "flags", "task"),
    [
        ("Tasks\nnr,frage\n1,a\n", 2, "--header-line 2", {"nr": "1", "frage": "a"}),
        ("Tasks,\nnr,frage\n1,a\n", 2, "--header-line 2", {"nr": "1", "frage": "a"}),
        ("Tasks\n\ntask\na\n", 3, "--header-line 3", {"task": "a"}),
        ("By,Ann\nid,task\n1,a\n", 2, "--header-line 2", {"id": "1", "task": "a"}),
        ("id,kg\n,-\n", 2, "--header-line 1", {"id": "", "kg": "-"}),
        ('"id,task"\n"1,a"\n', 1, "--header-line 1", {"id,task": "1,a"}),
        ("Why not?\na\n", 1, "--header-line 1", {"Why not?": "a"}),
        ("Add 2, 3 and 4.\n", 1, "--columns task", {"task": "Add 2, 3 and 4."}),
        ("1,text\n", 1, "--columns id,kind", {"id": "1", "kind": "text"}),
        ("q1,Sort it by size\n", 1, "--columns id,task", {"id": "q1", "task": "Sort it by size"}),
        ("a,a\n1,2\n", 1, "--header-line 1 --columns a,b", {"a": "1", "b": "2"}),
        ("id;cost, EUR\n1;2,5\n", 1, "--delimiter ';'", {"id": "1", "cost, EUR": "2,5"}),
        ("id|task\n1|a\n", 1, "--delimiter pipe", {"id": "1", "task": "a"}),
        ('id,task\n1,"Hi" I said\n', 2, "--no-quotes", {"id": "1", "task": '"Hi" I said'}),
        ('id\ttask\n1\t"Hi I said\n', 2, "--no-quotes", {"id": "1", "task": '"Hi I said'}),
    ],
)
def test_the_flag_that_an_error_names_resolves_it(files, content, line, flags, task) -> None:
    message = files.error("t.csv", content)
    assert message.startswith(f"line {line}:")
    assert all(word in message for word in flags.split() if word.startswith("--"))
    assert files.read("t.csv", content, flags) == [task]


@pytest.mark.parametrize("good_rows", [1, 50])
@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        ("1,a", "2 cells"),
        ("1,a,b,c", "4 cells"),
        ("1,Hello, world,", "4 cells"),
        ('1,"open,2\n2,b,3', "never closed"),
        ('1,"open,2\n2,"b",3', "not closed"),
        ("id,task,answer", "repeats"),
        ('\ufeff"id","task","answer"', "repeats"),
        ("Total,,12.5", "totals"),
        ("1,a\0,2", "NUL"),
    ],
)
def test_a_bad_row_is_reported_with_its_line(files, good_rows, bad, cause) -> None:
    message = files.error("t.csv", "id,task,answer\n" + "1,a,2\n" * good_rows + bad + "\n")
    assert message.startswith(f"line {good_rows + 2}:")
    assert cause in message


def test_text_may_follow_a_quotation_in_a_tsv_file(files) -> None:
    content = 'task\tid\n"Up" came before?\t1\n"a\n""b"""\t2\n"Cars" or Up\t3'
    tasks = [task["task"] for task in files.read("t.tsv", content)]
    assert tasks == ["Up came before?", 'a\n"b"', "Cars or Up"]
    assert files.places("t.tsv", content) == ["line 2", "line 3", "line 5"]


@pytest.mark.parametrize(
    "rows", ['1\t"open\n2\t"b" c\n', '"1" a\t"open\n2\tb"\n', '"1\tsay "a" b\n', '"1" a\t"open']
)
def test_a_stray_quote_in_a_tsv_file_swallows_no_cells(files, rows) -> None:
    assert files.error("t.tsv", f"id\ttask\n{rows}").startswith("line 2:")


def test_a_value_in_a_column_without_a_name_is_an_error(files) -> None:
    assert files.error("t.csv", "id,task,\n1,a,\n2,b, c\n").startswith("line 3: Column 3")


@settings(suppress_health_check=list(HealthCheck), deadline=None, max_examples=50)
@given(
    cells=st.lists(st.text('a,;\t"\r\n é\u2028'), min_size=1, max_size=30),
    delimiter=st.sampled_from(",;\t"),
)
def test_any_output_of_the_csv_module_is_read_back_unchanged(files, cells, delimiter) -> None:
    content = io.StringIO()
    rows = [("task", "id"), *((cell, "1") for cell in cells)]
    csv.writer(content, delimiter=delimiter).writerows(rows)
    assert files.read("t.csv", content.getvalue()) == [{"task": c, "id": "1"} for c in cells]


def test_the_separator_is_found_after_a_first_cell_of_several_lines(files):
    passage = "Read this.\nIt closed; they left.\nWhy?"
    content = f'"{passage}",Work,A\n' * 2
    expected = [{"q": passage, "a": "Work", "key": "A"}] * 2
    assert files.read("t.csv", content, "--columns q,a,key") == expected


@pytest.mark.parametrize("good_rows", [1, 50])
@pytest.mark.parametrize(
    "note",
    [",\nFrom our survey,", "\n,Checked", "Source: us,", "* rounded,", "\nNote:,x", "\nTotal,47"],
)
def test_a_row_that_may_be_a_note_needs_a_flag(files, good_rows, note):
    content = "task,answer\n" + "a,2\n" * good_rows + note
    assert "--notes-are-tasks" in files.error("t.csv", content)
    assert len(files.read("t.csv", content, "--notes-are-tasks")) == good_rows + 1


@pytest.mark.parametrize(
    "rows",
    ["a,1\nb,", "a,1\n\nWhy?,", "a,\n\nb,", "\na,1\n\nb,", "Source: a,\nSource: b,", "a,1\nSum,2"],
)
def test_a_task_with_an_empty_cell_or_a_label_is_no_note(files, rows):
    assert len(files.read("t.csv", f"task,answer\n{rows}")) == 2


@pytest.mark.parametrize(
    "content",
    [
        "task,answer|a,x|b,y|From our survey,",
        "task,answer|a,x|b,y|From our survey,|of last year,",
        "Frage,Antwort|a,x|b,y|c,z|Vertraulich,",
        "topic,question|sums,a|Harder ones,|sums,b",
        "task,answer|Sums,|a,x||Products,|b,y",
        "task,hint|a,x|b,|c,y||From our survey,",
        "task|a|b|Source: us",
        "task,answer|a,1|b,2|,3",
        "task,answer|a,x|b,y||2024-01-02,",
        "task,answer|a,x|Source:,our survey",
        "id,task,answer|1,a,x||Exported by,Ann,",
    ],
)
def test_a_lone_text_that_is_unlike_the_tasks_needs_a_flag(files, content):
    assert "--notes-are-tasks" in files.error("t.csv", content.replace("|", "\n"))


@pytest.mark.parametrize(
    "content",
    [
        "task,answer|a,x|b,y|Prove it,|c,z",
        "task,hint|a,x|b,|c,y|d,z|Prove it,",
        "task,hint|a,x|b,|c,y||Prove it,|d,z",
        "task,hint|a,x|b,||c,y||Prove it,",
        "task,hint|Write a song,x|Write a joke,y||Write a poem,",
        "task,answer|a,x|b,y" + "|Prove it," * 6,
        "task|a|b||Prove it",
    ],
)
def test_a_lone_text_that_is_like_the_tasks_is_one(files, content):
    _, *rows = filter(None, content.split("|"))
    tasks = files.read("t.csv", content.replace("|", "\n"))
    assert [",".join(task.values()) for task in tasks] == rows


def test_an_empty_cell_below_a_converted_one_is_read(files):
    tasks = files.read("t.csv", "id,task,hint\n1,a,x\n2,b,", "--column-type id=int")
    assert [task["id"] for task in tasks] == [1, 2]
