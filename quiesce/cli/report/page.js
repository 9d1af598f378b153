// Shows the table of rollouts a page at a time, and opens their conversations.
// Recorded text reaches the document only through textContent.
// The address holds the search, the filters, the order and the open conversations.
"use strict";

const PAGE_ROWS = 25;
const byId = (id) => document.getElementById(id);
const count = (number) => (number === null ? "–" : number.toLocaleString("en"));
const spaced = (name) => name.replaceAll("_", " ");

function element(name, text = "", className = "") {
  return Object.assign(document.createElement(name), { textContent: text, className });
}

function recorded(text, className = "") {
  return Object.assign(element("div", text, className), { dir: "auto", title: text });
}

function opener(text, rows) {
  const button = element("button", text, "link");
  button.dataset.open = rows.join();
  return button;
}

function badge(side) {
  return element("b", "AB"[side], `badge ${"ab"[side]}`);
}

function unpack(id) {
  const bytes = Uint8Array.from(atob(byId(id).textContent), (letter) => letter.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"));
  return new Response(stream).text();
}

// -- the address ---------------------------------------------------------------------------------

const address = () => new URLSearchParams(location.hash.slice(1));

function addressWith(changes) {
  const parameters = address();
  for (const [name, value] of Object.entries(changes)) {
    if (value) parameters.set(name, value);
    else parameters.delete(name);
  }
  return `#${parameters}`;
}

// -- conversations -------------------------------------------------------------------------------

async function paneOf(row, names, close) {
  const pane = element("div", "", "pane");
  const caption = element("div", "", "caption");
  caption.append(...(names.length > 1 ? [badge(row.task.side)] : []), names[row.task.side]);
  pane.append(caption);
  if (row.page === null) {
    pane.append(element("p", `This page lacks the conversation of ${row.id}.`, "note"));
    return pane;
  }
  const frame = element("iframe");
  frame.title = `Conversation of ${row.id}`;
  // It runs no script. With the same origin, this script gets its keys and clicks.
  frame.sandbox = "allow-same-origin";
  // Its links to turns would otherwise lead to this page.
  const html = await unpack(`conversation-${row.page}`);
  frame.srcdoc = html.replaceAll('href="#', 'href="about:srcdoc#');
  frame.onload = () => {
    const inner = frame.contentDocument;
    inner.onkeydown = (event) => event.key === "Escape" && close();
    inner.onclick = (event) => {
      const link = event.target.closest("a");
      if (!link) return;
      event.preventDefault(); // Back would otherwise visit each turn before it closes the viewer.
      inner.getElementById(link.hash.slice(1)).scrollIntoView();
    };
    frame.dataset.ready = "";
  };
  pane.append(frame);
  return pane;
}

// Returns a function that makes the viewer show what the address names.
function viewerOf(names, rows) {
  const viewer = byId("viewer");
  let shown = "";

  function close() {
    if (!shown) return;
    if (history.state?.isOpened) history.back();
    else history.replaceState(null, "", addressWith({ open: "" }));
    show("");
  }

  async function show(wanted) {
    if (wanted === shown) return;
    shown = wanted;
    const chosen = wanted ? wanted.split(",", 2).flatMap((number) => rows[Number(number)] ?? []) : [];
    const panes = await Promise.all(chosen.map((row) => paneOf(row, names, close)));
    if (wanted !== shown) return;
    byId("panes").replaceChildren(...panes);
    byId("opened").textContent = chosen[0]?.task.label ?? "";
    if (!panes.length) viewer.close();
    else if (!viewer.open) viewer.showModal();
  }

  byId("close").onclick = close;
  viewer.onclose = () => viewer.open || close();
  return () => show(address().get("open") ?? "");
}

// -- the table -----------------------------------------------------------------------------------

// A column has a title, the value to sort by, and its cell.
function columnsOf(data, rows) {
  const number = (title, value, format = count) => ({
    title,
    value,
    className: "number",
    cell: (row) => format(value(row), row),
  });
  const ifAny = (column) => (rows.some((row) => column.value(row) !== null) ? [column] : []);
  const step = (value, row) => (row.task.isEvaluation ? `after ${value}` : count(value));
  const reward = (value) => (value === null ? "–" : String(Number(value.toPrecision(4))));
  const newest = (row) => (row.weights ? Number(row.weights.match(/\d+$/)) : null);
  const name = (row) => {
    const label = row.page === null ? element("span", row.id) : opener(row.id, [row.index]);
    const pair = data.pairs[row.task.pair];
    const canCompare = pair?.every((index) => index !== null && rows[index].page !== null);
    return [
      ...(data.names.length > 1 ? [badge(row.task.side)] : []),
      label,
      ...(canCompare ? [" · ", opener("compare", pair)] : []),
    ];
  };
  const end = (row) => element("span", row.ending, ["result", "left_out"].includes(row.end) ? "dim" : "bad");
  const task = (row) => [
    recorded(row.task.label),
    recorded([row.error, row.place].filter(Boolean).join(" · "), "bad"),
    recorded(row.reason && `After a restart: ${row.reason}`, "dim"),
  ];
  const field = (title, index) => ({
    title,
    value: (row) => row.task.numbers[index] ?? row.task.values[index],
    className: "value",
    cell: (row) => recorded(row.task.values[index]),
  });
  return [
    { title: "Rollout", value: (row) => row.index, className: "id", cell: name },
    ...ifAny(number("Step", (row) => row.task.step, step)),
    ...ifAny(number("Weights", newest, (_, row) => row.weights || "–")),
    number("Reward", (row) => row.reward, reward),
    { title: "End", value: (row) => row.ending, className: "end", cell: end },
    number("Turns", (row) => row.turns),
    ...ifAny(number("Kept", (row) => row.kept)),
    ...ifAny(number("Repeated", (row) => row.repeated)),
    number("Tokens", (row) => row.tokens),
    ...data.fields.map(field),
    { title: "Task", value: (row) => row.task.label, className: "task", cell: task },
  ];
}

// A row is shown if it passes all filters that are on. A section of the page may turn one on.
function filtersOf(data, rows) {
  const filter = (key, title, test, isOffered = true) => ({ key, title, test, isOffered });
  const marks = new Set(rows.flatMap((row) => row.marks));
  for (const covered of ["failed", "restored", "regenerated"]) marks.delete(covered);
  const filters = [
    ...data.names.map((name, side) => filter(`only${side}`, `Only ${name}`, (row) => row.task.side === side)),
    filter("differs", "Task differs", (row) => row.task.pair !== null),
    filter("training", "Training", (row) => !row.task.isEvaluation),
    filter("evaluation", "Evaluations", (row) => row.task.isEvaluation),
    filter("failed", "Failed", (row) => !["result", "unscored", "left_out"].includes(row.end)),
    filter("replaced", "Replaced by a retry", (row) => row.isReplaced),
    filter("unscored", "Unscored", (row) => row.end === "unscored"),
    filter("left_out", "Left out", (row) => row.end === "left_out"),
    filter("restarted", "Went through a restart", (row) => row.kept !== null),
    ...[...marks].map((mark, n) => filter(`mark${n}`, `Marked ${mark}`, (row) => row.marks.includes(mark))),
    filter("conversation", "With a conversation", (row) => row.page !== null),
    ...data.errors.map((title, n) => filter(`error${n}`, title, (row) => row.errorGroup === n, false)),
  ];
  for (const one of filters) one.isOffered &&= rows.some(one.test) && !rows.every(one.test);
  return filters;
}

// Numbers come before texts, and rows without a value come last in either direction.
function sorted(rows, column, sign) {
  const keyed = rows.map((row) => [column.value(row), row]);
  const rank = (value) => (value === null ? 2 : typeof value === "number" ? 0 : 1);
  keyed.sort(([a], [b]) => rank(a) - rank(b) || sign * ((a > b) - (a < b)));
  return keyed.map(([, row]) => row);
}

// Every word must occur somewhere in the row. Words in double quotes must occur together.
function matching(rows, search) {
  const words = [...search.toLowerCase().matchAll(/"([^"]+)"|\S+/g)].map((found) => found[1] ?? found[0]);
  return rows.filter((row) => words.every((word) => row.words.includes(word) || row.task.words.includes(word)));
}

function rowsOf(data) {
  const tasks = data.tasks.map(([side, step, isEvaluation, label, text, values, numbers, pair]) => {
    const words = [text || label, ...values].join("\n").toLowerCase();
    return { side, step, isEvaluation, label, values, numbers, pair, words };
  });
  return data.rows.map((cells, index) => {
    const [task, id, reward, end, turns, tokens, error, page, place, errorGroup, ...more] = cells;
    const [isReplaced, weights, marks, kept, repeated, reason] = more;
    const ending = spaced(end) + (isReplaced ? ", replaced" : "");
    const words = [id, end, ending, error, place, reason, ...marks].join("\n").toLowerCase();
    return {
      task: tasks[task], index, id, reward, end, ending, turns, tokens, error, page, place,
      errorGroup, isReplaced, weights, marks, kept, repeated, reason, words,
    };
  });
}

async function main() {
  const data = JSON.parse(await unpack("rows"));
  const rows = rowsOf(data);
  const columns = columnsOf(data, rows);
  const filters = filtersOf(data, rows);
  const showConversations = viewerOf(data.names, rows);
  const table = byId("rollouts");
  let drawn = null;
  let choice = null;
  let chosen = [];
  let first = 0;

  function choose() {
    const state = address();
    const keys = (state.get("filters") ?? "").split(",");
    const search = state.get("search") ?? "";
    const column = columns[Number(state.get("sort"))] ?? columns[0];
    const sign = state.has("descending") ? -1 : 1;
    const wanted = JSON.stringify([keys, search, columns.indexOf(column), sign]);
    if (wanted === choice) return;
    choice = wanted;
    const active = filters.filter((one) => keys.includes(one.key));
    const passing = matching(rows, search).filter((row) => active.every((one) => one.test(row)));
    chosen = sorted(passing, column, sign);
    if (byId("search").value !== search) byId("search").value = search;
    for (const one of filters) {
      one.box.checked = active.includes(one);
      one.label.hidden = !(one.isOffered || one.box.checked);
      if (!one.label.hidden) one.count.textContent = count(passing.filter(one.test).length);
    }
    for (const one of columns) {
      const direction = sign > 0 ? "ascending" : "descending";
      one.heading.setAttribute("aria-sort", one === column ? direction : "none");
    }
  }

  function render() {
    // Drawing the same table again would take the focus from the button that has opened the viewer.
    const wanted = addressWith({ open: "" });
    if (wanted === drawn) return;
    drawn = wanted;
    choose();
    const asked = Math.floor(Number(address().get("from")));
    first = asked > 0 && asked < chosen.length ? asked : 0;
    const shown = chosen.slice(first, first + PAGE_ROWS);
    table.tBodies[0].replaceChildren();
    for (const row of shown) {
      const line = table.tBodies[0].insertRow();
      for (const column of columns) {
        const cell = element("td", "", column.className);
        cell.append(...[column.cell(row)].flat());
        line.append(cell);
      }
    }
    const range = `${count(first + 1)} to ${count(first + shown.length)} of ${count(chosen.length)}`;
    byId("position").textContent = shown.length ? range : "No rollouts";
    byId("previous").disabled = first === 0;
    byId("next").disabled = first + PAGE_ROWS >= chosen.length;
  }

  function change(changes) {
    history.replaceState(null, "", addressWith({ from: "", ...changes }));
    render();
  }

  const headings = table.tHead.insertRow();
  for (const [number, column] of columns.entries()) {
    const button = element("button", column.title);
    button.onclick = () => {
      const reverses = column.heading.getAttribute("aria-sort") === "ascending";
      change({ sort: number, descending: reverses && "yes" });
    };
    column.heading = element("th", "", column.className);
    column.heading.append(button);
    headings.append(column.heading);
  }
  for (const one of filters) {
    one.box = Object.assign(element("input"), { type: "checkbox", name: one.key });
    one.box.onchange = () => change({ filters: filters.filter((it) => it.box.checked).map((it) => it.key).join() });
    one.count = element("span", "", "dim");
    one.label = element("label");
    one.label.append(one.box, element("bdi", one.title), one.count);
    byId("filters").append(one.label);
  }
  byId("search").oninput = () => change({ search: byId("search").value });
  byId("previous").onclick = () => change({ from: Math.max(first - PAGE_ROWS, 0) });
  byId("next").onclick = () => change({ from: first + PAGE_ROWS });
  document.onclick = ({ target }) => {
    if (target.dataset.open) {
      history.pushState({ isOpened: true }, "", addressWith({ open: target.dataset.open }));
      showConversations();
    } else if (target.dataset.filters) {
      change({ filters: target.dataset.filters, search: "" });
      byId("search").scrollIntoView();
    }
  };
  window.onpopstate = () => {
    render();
    showConversations();
  };
  render();
  showConversations();
}

main();
