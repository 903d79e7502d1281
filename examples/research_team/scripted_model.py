"""An OpenAI-compatible server that follows a script. Like a real model, it writes text before it calls a tool."""

import json
import re
import time
from http.server import BaseHTTPRequestHandler


class ScriptedModel(BaseHTTPRequestHandler):
    token_interval_s = 0.05

    def reply(self, request: dict) -> str | tuple[str, dict]:
        """Return a tool call if the user spoke last and tools are offered. Otherwise, echo the last message."""
        last = request["messages"][-1]
        if request.get("tools") and last["role"] == "user":
            tool = request["tools"][0]["function"]
            return tool["name"], dict.fromkeys(tool["parameters"]["required"], re.findall(r"\w+", last["content"])[-1])
        return f"I have read: {last['content']}"

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        reply = self.reply(request)
        said = {"role": "assistant", "content": reply if isinstance(reply, str) else "Checking."}
        calls = {}
        if not isinstance(reply, str):
            call = {"index": 0, "id": f"call_{time.time_ns()}", "type": "function"}
            calls = {"tool_calls": [call | {"function": {"name": reply[0], "arguments": json.dumps(reply[1])}}]}
        head = {"id": f"chat_{time.time_ns()}", "created": int(time.time()), "model": request["model"]}
        end = {"index": 0, "finish_reason": "tool_calls" if calls else "stop"}
        self.send_response_only(200)
        self.send_header("Content-Type", "text/event-stream" if request.get("stream") else "application/json")
        self.end_headers()
        if not request.get("stream"):
            completion = head | {"object": "chat.completion", "choices": [end | {"message": said | calls}]}
            self.wfile.write(json.dumps(completion).encode())
            return
        deltas = [said | {"content": word} for word in re.findall(r"\s*\S+", said["content"])]
        for choice in [*({"index": 0, "delta": delta} for delta in [*deltas, calls]), end | {"delta": {}}]:
            chunk = head | {"object": "chat.completion.chunk", "choices": [choice]}
            self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())
            time.sleep(self.token_interval_s)
        self.wfile.write(b"data: [DONE]\n\n")
