// Shows the table of rollouts a page at a time, and opens their conversations.
// Recorded text reaches the document only through textContent.
"use strict";

const PAGE_ROWS = 25;
const byId = (id) => document.getElementById(id);
const count = (number) => (number === null ? "–" : number.toLocaleString("en"));

function element(name, text = "", className = "") {
  return Object.assign(document.createElement(name), { textContent: text, className });
}

function unpack(id) {
  const bytes = Uint8Array.from(atob(byId(id).textContent), (letter) => letter.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"));
  return new Response(stream).text();
}

async function openConversation(row, name) {
  const html = await unpack(`conversation-${row.page}`);
  const frame = element("iframe");
  frame.title = "Conversation";
  frame.sandbox = "";
  // Its links to turns would otherwise lead to this page.
  frame.srcdoc = html.replaceAll('href="#', 'href="about:srcdoc#');
  const viewer = byId("viewer");
  viewer.onclose = () => frame.remove();
  viewer.querySelector("iframe")?.remove();
  viewer.append(frame);
  byId("opened").textContent = name;
  viewer.showModal();
}

// A column has a title, the value to sort by, and its cell.
function columnsOf(data, rows) {
  const number = (title, value, format = count) => ({
    title,
    value,
    className: "number",
    cell: (row) => format(value(row), row),
  });
  const step = (value, row) => (row.task.isEvaluation ? `after ${value}` : count(value));
  const reward = (value) => (value === null ? "–" : String(Number(value.toPrecision(4))));
  const name = (row) => {
    const label = element(row.page === null ? "span" : "button", row.id);
    if (row.page !== null) label.onclick = () => openConversation(row, data.names[row.task.side]);
    const letter = "ab"[row.task.side];
    const badge = element("b", letter.toUpperCase(), `badge ${letter}`);
    return data.names.length > 1 ? [badge, label] : [label];
  };
  const end = (row) => element("span", row.end.replace("_", " "), row.end === "result" ? "dim" : "bad");
  const task = (row) => [element("div", row.task.preview), element("div", row.error, "bad")];
  const field = (title, index) => {
    const value = (row) => row.task.values[index];
    return { title, value, className: "value", cell: (row) => element("div", value(row)) };
  };
  return [
    { title: "Rollout", value: (row) => row.index, className: "id", cell: name },
    ...(rows.some((row) => row.task.step !== null) ? [number("Step", (row) => row.task.step, step)] : []),
    number("Reward", (row) => row.reward, reward),
    { title: "End", value: (row) => row.end, className: "end", cell: end },
    number("Turns", (row) => row.turns),
    number("Tokens", (row) => row.tokens),
    ...data.fields.map(field),
    { title: "Task", value: (row) => row.task.preview, className: "task", cell: task },
  ];
}

function filtersOf(data, rows) {
  const filters = [
    ["All rollouts", () => true],
    ["With a conversation", (row) => row.page !== null],
    ["Failed", (row) => row.end !== "result" && row.end !== "unscored"],
    ["Unscored", (row) => row.end === "unscored"],
    ...data.names.map((name, side) => [`Only ${name}`, (row) => row.task.side === side]),
  ];
  return filters
    .map(([title, test]) => ({ title, rows: rows.filter(test) }))
    .filter((filter, index) => !index || (filter.rows.length && filter.rows.length < rows.length));
}

function sorted(rows, column, sign) {
  const keyed = rows.map((row) => [column.value(row), row]);
  keyed.sort(([a], [b]) => (a === null) - (b === null) || sign * ((a > b) - (a < b)));
  return keyed.map(([, row]) => row);
}

async function main() {
  const data = JSON.parse(await unpack("rows"));
  const tasks = data.tasks.map(([side, step, isEvaluation, preview, values]) => {
    const words = [preview, ...values].join("\n").toLowerCase();
    return { side, step, isEvaluation, preview, values, words };
  });
  const rows = data.rows.map(([task, id, reward, end, turns, tokens, error, page], index) => {
    return { task: tasks[task], id, reward, end, turns, tokens, error, page, index };
  });
  const columns = columnsOf(data, rows);
  const filters = filtersOf(data, rows);
  const table = byId("rollouts");
  let order = { column: columns[0], sign: 1 };
  let chosen = [];
  let first = 0;

  function show(start) {
    first = start;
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

  function choose() {
    const words = byId("search").value.trim().toLowerCase();
    const matches = (row) =>
      row.task.words.includes(words) || `${row.id}\n${row.error}`.toLowerCase().includes(words);
    chosen = sorted(filters[byId("filter").selectedIndex].rows.filter(matches), order.column, order.sign);
    for (const column of columns) {
      const direction = order.sign > 0 ? "ascending" : "descending";
      column.heading.setAttribute("aria-sort", column === order.column ? direction : "none");
    }
    show(0);
  }

  const headings = table.tHead.insertRow();
  for (const column of columns) {
    const button = element("button", column.title);
    button.onclick = () => {
      order = { column, sign: column === order.column ? -order.sign : 1 };
      choose();
    };
    column.heading = element("th", "", column.className);
    column.heading.append(button);
    headings.append(column.heading);
  }
  byId("filter").append(...filters.map((one) => element("option", `${one.title} (${count(one.rows.length)})`)));
  // Where only some conversations are in the page, begin with the rows that open one.
  byId("filter").selectedIndex = filters[1]?.title === "With a conversation" ? 1 : 0;
  byId("filter").onchange = choose;
  byId("search").oninput = choose;
  byId("previous").onclick = () => show(first - PAGE_ROWS);
  byId("next").onclick = () => show(first + PAGE_ROWS);
  byId("close").onclick = () => byId("viewer").close();
  choose();
}

main();
