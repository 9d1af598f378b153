"""Workbooks in the .xlsx format."""

import io
import sys
from datetime import datetime

import pytest
from attrs import evolve

openpyxl = pytest.importorskip("openpyxl")


def workbook(*merged, **sheets):
    book = openpyxl.Workbook()  # Its first sheet stays empty.
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        sheet.sheet_state = "hidden" if name == "hidden" else "visible"
        for row in rows:
            sheet.append(row)
        for cells in merged:
            sheet.merge_cells(cells)
    book.save(content := io.BytesIO())
    return content.getvalue()


def test_cells_keep_their_values_and_have_a_text(files):
    cells = {
        "007": "007",
        'say "a,b"_x000D_\nnow': 'say "a,b"\r\nnow',
        42: "42",
        0.3: "0.3",
        True: "TRUE",
        None: "",
        datetime(2024, 1, 2): "2024-01-02",
        datetime(2024, 1, 2, 3, 4): "2024-01-02T03:04:00",
    }
    content = workbook(tasks=[["id", "task"], *enumerate(cells)])
    tasks = list(files.write("t.xlsx", content))
    assert repr([task.fields["task"] for task in tasks[2:]]) == repr([*cells][2:])
    texts = [task["task"] for task in files.read("t.xlsx", content, "--column-type task=text")]
    assert texts == [task.as_json().fields["task"] for task in tasks] == [*cells.values()]
    for_command = evolve(files.write("t.xlsx", content), cells_as_text=True)
    assert [task.fields["task"] for task in for_command] == texts


def test_titles_and_blank_rows_and_columns_are_skipped(files):
    rows = [["My tasks"], [], [None, "id", "task"], [None, 1, "a\nb"], [], [None, 2]]
    content = workbook(tasks=rows)
    assert files.read("t.xlsx", content) == [{"id": 1, "task": "a\nb"}, {"id": 2, "task": None}]
    assert files.places("t.xlsx", content) == ["row 4", "row 6"]


def test_several_visible_sheets_need_a_choice(files):
    sheets = {name: [["task"], [name]] for name in ("one", "hidden")}
    assert files.read("t.xlsx", workbook(**sheets)) == [{"task": "one"}]
    content = workbook(**sheets, two=[["task"], ["b"]])
    assert files.read("t.xlsx", content, "--sheet two") == [{"task": "b"}]
    for flags in ("", "--sheet three"):
        assert "'one', 'hidden', 'two'. Choose one with --sheet" in files.error(
            "t.xlsx", content, flags
        )


TABLE = [["Frage", "Antwort"], ["a", "b"]]
PROSE = [["Made by our team."], ["Do not share."]]
COLUMNS = [["column", "meaning"], ["id", "A number"], ["task", "The question"]]


@pytest.mark.parametrize(
    "sheets",
    [
        {"Sheet1": TABLE, "Read me": PROSE},
        {"README": COLUMNS, "Sheet1": TABLE},
        {"Sheet1": TABLE, "Notes": PROSE, "Data dictionary": COLUMNS},
    ],
)
def test_sheets_that_explain_the_tasks_need_no_choice(files, sheets):
    assert files.read("t.xlsx", workbook(**sheets)) == [{"Frage": "a", "Antwort": "b"}]


@pytest.mark.parametrize(
    "sheets",
    [
        {"train": TABLE, "test": TABLE, "Read me": PROSE},
        {"Fragen": [["Frage"], ["a"]], "Codes": TABLE},
        {"Codes": TABLE, "Fragen": [["Frage"], ["a"]]},
        {"Hinweise": [["Hinweise"], *PROSE], "Fragen": [["Add 2 and 3."]]},
        {"Notes": TABLE, "Codes": TABLE},
        {"Notes": PROSE, "Codes": TABLE},
        {"Codes": TABLE, "Riddles": [["What has keys but no lock?"], ["What has a neck?"]]},
        {"Instructions": [["Write a poem."], ["Add 2 and 3."]], "Codes": TABLE},
        {"Codes": TABLE, "Instructions": TABLE},
        {"Codes": TABLE, "Instructions": [["My tasks"], ["id", "prompt"], [1, "a"]]},
        {"Codes": TABLE, "More": [["task"], ["a"]]},
    ],
)
def test_a_sheet_that_may_have_tasks_is_not_taken_for_notes(files, sheets):
    assert "--sheet" in files.error("t.xlsx", workbook(**sheets))


@pytest.mark.parametrize(("cell", "problem"), [("=1+1", "never calculated"), ("#REF!", "#REF!")])
def test_a_cell_without_a_usable_value_is_an_error(files, cell, problem):
    error = files.error("t.xlsx", workbook(tasks=[["id", "answer"], [1, cell]]))
    assert ("B2" in error, problem in error) == (True, True)


def test_a_missing_library_is_named(files, monkeypatch):
    content = workbook(tasks=[["task"], ["a"]])
    monkeypatch.setitem(sys.modules, "openpyxl.utils.escape", None)
    monkeypatch.delitem(sys.modules, "quiesce.run.task_files.excel_reader", raising=False)
    assert "[excel]" in files.error("t.xlsx", content)


def test_cells_that_are_merged_for_the_layout_add_no_tasks_or_fields(files):
    rows = [["My tasks"], ["task", None, "answer"], ["a", None, "x"], [], ["b"]]
    content = workbook("A1:C1", "A2:B2", "A3:B4", "A5:B5", "C3:C5", tasks=rows)
    assert files.read("t.xlsx", content) == [{"task": task, "answer": "x"} for task in "ab"]


def test_a_widened_prompt_does_not_become_the_answer(files):
    rows = [["task", "answer", "low", "high"], ["a", None, 5]]
    [task] = files.read("t.xlsx", workbook("A2:B2", "C2:D2", tasks=rows))
    assert task == {"task": "a", "answer": None, "low": 5, "high": 5}


def test_a_heading_across_the_table_is_refused(files):
    content = workbook("A2:B2", tasks=[["task", "answer"], ["Sums"], ["1+1", 2]])
    assert "--notes-are-tasks" in files.error("t.xlsx", content)


def test_a_header_of_two_rows_needs_names(files):
    content = workbook("A1:A2", tasks=[["task", "answer"], [None, "in metres"], ["a", 2]])
    assert "--header-line 2 --columns" in files.error("t.xlsx", content)
    assert files.read("t.xlsx", content, "--header-line 2 --columns q,a") == [{"q": "a", "a": 2}]


def test_a_space_in_the_last_cell_of_a_sheet_is_skipped(files):
    book = openpyxl.Workbook()
    for cell, text in {"A1": "task", "A2": "a", "XFD1048576": " "}.items():
        book.active[cell] = text
    book.save(content := io.BytesIO())
    assert files.read("t.xlsx", content.getvalue()) == [{"task": "a"}]


def test_a_row_is_limited_but_a_sheet_is_not(files, monkeypatch):
    monkeypatch.setattr("quiesce.run.task_files.excel_parts.MAX_RECORD_SIZE", 100_000)
    cell = "x" * 30_000
    assert len(files.read("t.xlsx", workbook(tasks=[["task"], *[[cell]] * 10]))) == 10
    assert "larger than" in files.error("t.xlsx", workbook(tasks=[["task"], [cell] * 10]))


def formatted(rows, table=None, totals=None, **fonts):
    book = openpyxl.Workbook()
    for row in rows.split("|"):
        book.active.append(row.split(","))
    if table:
        declared = openpyxl.worksheet.table.Table(displayName="T", ref=table, totalsRowCount=totals)
        book.active.add_table(declared)
    for cell, font in fonts.items():
        book.active[cell].font = openpyxl.styles.Font(**font)
    book.save(content := io.BytesIO())
    return content.getvalue()


@pytest.mark.parametrize(
    ("rows", "layout"),
    [
        ("task|a|b|c|From our survey", {"A5": {"italic": True}}),
        ("task,hint|a,x|b|c|From our survey", {"A5": {"size": 8}}),
        ("task,answer|a,x|Harder ones|b,y", {"A3": {"bold": True}}),
        ("task|a|From our survey", {"table": "A1:A2"}),
        ("task,answer|a,1|Ergebnis,1", {"table": "A1:B3", "totals": 1}),
    ],
)
def test_a_font_or_a_declared_table_shows_a_note(files, rows, layout):
    assert len(files.read("t.xlsx", formatted(rows))) == rows.count("|")
    assert "--notes-are-tasks" in files.error("t.xlsx", formatted(rows, **layout))


@pytest.mark.parametrize(
    ("rows", "layout"),
    [
        ("task,answer|a,x|b,y|c,z||Prove it", {"table": "A1:B6"}),
        ("task,answer|a,x|b,y|c,z|appended,z", {"table": "A1:B4"}),
        ("task|a|b|c|d", {"A5": {"bold": True}}),
    ],
)
def test_a_declared_appended_or_highlighted_task_is_read(files, rows, layout):
    assert len(files.read("t.xlsx", formatted(rows, **layout))) == 4
