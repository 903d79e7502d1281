/** What a program does with zmesh.js while its connection breaks, its token expires and its node restarts. */

const ROUNDS = 24;
const EACH = 5; // requests at a time

const eventOf = (mesh, name) => new Promise((resolve) => mesh.addEventListener(name, (event) => resolve(event.detail), { once: true }));

export async function run(connect, url, newToken) {
  const report = { tokens: 0, disconnected: 0, errors: [] };
  const mesh = await connect({
    url,
    token: async () => {
      report.tokens++;
      return newToken();
    },
    capabilities: ["program"],
    handler: async (message) => {
      if (message.kind !== "stream") return message.text.toUpperCase();
      return (async function* () {
        for (let number = 0; number < Number(message.text); number++) yield String(number);
      })();
    },
  });
  mesh.addEventListener("disconnected", () => report.disconnected++);
  mesh.addEventListener("error", (event) => {
    event.preventDefault();
    report.errors.push(String(event.detail.error));
  });

  // Connections break while messages go both ways.
  const numbers = [];
  const leave = await mesh.join("numbers", (message) => numbers.push(Number(message.text)));
  let listed = [];
  const stopPresence = mesh.presence(({ agents }) => {
    listed = agents.flatMap((agent) => agent.capabilities).sort();
  });
  const answers = [];
  for (let round = 0; round < ROUNDS; round++) {
    const asked = Array.from({ length: EACH }, (_, index) => mesh.request("count", { number: round * EACH + index }));
    if (round % 8 === 4) await mesh.send("cut");
    for (const answer of await Promise.all(asked)) answers.push(answer.json());
  }
  let items = 0;
  for await (const item of mesh.stream("items", "3000")) {
    if (Number(item.text) !== items++) throw new Error(`item ${item.text} came as number ${items}`);
    if (items === 1000) await mesh.send("cut");
  }
  report.items = items;
  report.answers = answers;
  report.asked = (await mesh.request("ask me", mesh.agentId)).text; // a message, a stream, and a cut between them
  const colours = [];
  const stopWatching = mesh.watch("colour", (value) => colours.push(value.exists ? value.text : null));
  await mesh.put("colour", "red", { seen: await mesh.get("colour") });
  await mesh.delete("colour");
  while (colours.at(-1) !== null) await new Promise((resolve) => setTimeout(resolve, 5));
  stopWatching();
  report.visits = await mesh.add("visits", 3);
  await mesh.send("publish no more");
  while (numbers.at(-1) !== -1) await new Promise((resolve) => setTimeout(resolve, 5));
  report.numbers = [...numbers];
  report.listed = listed;

  // The node restarts: the session is over, and the program is told.
  const before = mesh.agentId;
  const missed = eventOf(mesh, "missed");
  const connected = eventOf(mesh, "connected");
  const lost = mesh.request("restart").catch((error) => error.name);
  report.lost = await lost;
  report.missed = await missed;
  report.resumed = (await connected).resumed;
  report.isAnotherAgent = mesh.agentId !== before;
  numbers.length = 0;
  while (!numbers.length) await mesh.request("publish"); // the group was joined again

  // A token is renewed over the connection that there is.
  let beforeRenewal;
  do {
    beforeRenewal = { ...report };
    while (report.tokens === beforeRenewal.tokens) await new Promise((resolve) => setTimeout(resolve, 10));
    await mesh.request("count", { number: -1 });
  } while (report.disconnected !== beforeRenewal.disconnected);

  // A program that does not wait for the gateway is refused, and what it was promised is done.
  const hasty = await connect({ url, token: newToken, bufferBytes: 100_000 });
  const sent = Array.from({ length: 30 }, () => hasty.publish("numbers", "9".repeat(10_000)));
  report.hasty = (await Promise.allSettled(sent)).map(({ reason }) => reason?.name ?? "done");
  hasty.close();

  leave(); // nobody has to wait for it
  stopPresence();
  mesh.close();
  report.closed = await mesh.request("count", {}).catch((error) => error.name);
  return report;
}
