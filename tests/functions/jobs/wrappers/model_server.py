"""A scripted model that also speaks the protocols of Anthropic and of OpenAI's Responses API."""

import json
import time
from typing import override

from examples.research_team.scripted_model import ScriptedModel

TEXT = '{"name": "Oslo"}'
TOOL_TURNS = 5


class ThreeProtocols(ScriptedModel):
    @override
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.reply(request)
        write = {"completions": completion, "responses": response, "messages": message}[self.path.rpartition("/")[2]]
        reply = write(request, {"id": str(time.time_ns()), "model": "m"})
        self.send_response_only(200)
        self.send_header("Content-Type", "text/event-stream" if request.get("stream") else "application/json")
        self.end_headers()
        if request.get("stream"):
            for event in reply:
                self.wfile.write(f"event: {event.get('type', 'chunk')}\ndata: {json.dumps(event)}\n\n".encode())
        else:
            self.wfile.write(json.dumps(reply).encode())


def completion(request, head):
    """If the prompt asks for the tool, each of the first turns calls it twice at once."""
    said = {"role": "assistant", "content": TEXT}
    turns = [each["role"] for each in request["messages"]].count("assistant")
    if "use the tool" in str(request["messages"]) and turns < TOOL_TURNS:
        call = {"type": "function", "function": {"name": "note", "arguments": "{}"}}
        said["tool_calls"] = [call | {"id": head["id"] + suffix} for suffix in "ab"]
    choice = {"index": 0, "finish_reason": "stop"}
    if request["model"] == "nonconforming":
        return head | {"cost": 1, "choices": [{"finish_reason": "eos", "message": said}]}
    if request.get("stream"):
        return [head | {"created": 1, "object": "chat.completion.chunk", "choices": [choice | {"delta": said}]}]
    return head | {"created": 1, "object": "chat.completion", "choices": [choice | {"message": said}]}


def response(_request, head):
    content = [{"type": "output_text", "text": TEXT, "annotations": []}]
    output = [{"id": "1", "type": "message", "role": "assistant", "status": "completed", "content": content}]
    tools = {"tools": [], "tool_choice": "auto", "parallel_tool_calls": True}
    return head | tools | {"object": "response", "created_at": 1, "output": output}


def message(request, head):
    head |= {"type": "message", "role": "assistant", "usage": {"input_tokens": 1, "output_tokens": 1}}
    if not request.get("stream"):
        return head | {"content": [{"type": "text", "text": TEXT}]}
    return [
        {"type": "message_start", "message": head | {"content": []}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": TEXT}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_stop"},
    ]
