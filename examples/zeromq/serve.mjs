// Serves the function add(a, b). The keys come from 'zmesh token NAME --curve'.
//
//     npm install zeromq
//     node serve.mjs tcp://127.0.0.1:5555
import { Dealer } from "zeromq";

const add = ({ a, b }) => a + b;
const number = { type: "number" };
const declaration = {
  description: "Add two numbers.",
  arguments: { properties: { a: number, b: number }, required: ["a", "b"] },
  result: number,
};

const [READY, REQUEST, REPLY, DISCONNECT] = ["\x01", "\x02", "\x03", "\x05"];
const ERROR = Buffer.from("\xffzmesh-error\xff", "latin1");
if (!process.env.CURVE_SECRETKEY) throw new Error("set the variables that 'zmesh token NAME --curve' prints");
const socket = new Dealer({
  curveServerKey: process.env.CURVE_SERVERKEY,
  curvePublicKey: process.env.CURVE_PUBLICKEY,
  curveSecretKey: process.env.CURVE_SECRETKEY,
  ipv6: process.argv[2].includes("["),
  immediate: true,
  sendTimeout: 0,
});
socket.connect(process.argv[2]);
const send = (...frames) =>
  socket.send(["", "MDPW01", ...frames]).catch(() => console.error("not connected: check the endpoint and the keys"));

// A repeated READY is the heartbeat, and registers the function again after the node restarts.
setInterval(() => send(READY, "add", JSON.stringify(declaration)), 1000);

for await (const [, , command, address, , body] of socket) {
  if (String(command) === DISCONNECT && body) throw new Error(String(body));
  if (String(command) !== REQUEST) continue;
  try {
    await send(REPLY, address, "", JSON.stringify(await add(JSON.parse(body))));
  } catch (error) {
    await send(REPLY, address, "", ERROR, error.name, error.message);
  }
}
