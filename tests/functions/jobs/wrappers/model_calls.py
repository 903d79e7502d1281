"""The ways to make a model call a step. Only a worker that has the agent frameworks imports this module."""

import time
from dataclasses import dataclass, field
from datetime import datetime

import agents
import anthropic
import httpx2
import openai
import pydantic
import pydantic_ai
import pydantic_ai.direct
from langchain.agents import create_agent
from langchain.tools import ToolRuntime
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import zmesh


class City(pydantic.BaseModel):
    name: str


http_client = zmesh.step_transport(httpx2.AsyncClient())
recorded_openai = openai.AsyncOpenAI(http_client=http_client)
recorded_claude = anthropic.AsyncAnthropic(http_client=http_client).messages
recorded_chat = ChatOpenAI(model="m", http_async_client=http_client)
recorded_model = OpenAIChatModel("m", provider=OpenAIProvider(http_client=http_client))
plain_openai = openai.AsyncOpenAI()
gpt = plain_openai.chat.completions
sync_gpt = openai.OpenAI().chat.completions
claude = anthropic.AsyncAnthropic().messages
sync_claude = anthropic.Anthropic().messages
chat = ChatOpenAI(model="m")
model = OpenAIChatModel("m")
ASK = {"model": "m", "max_tokens": 9, "messages": [{"role": "user", "content": "hi"}]}


async def read_gpt_stream(completions=gpt) -> openai.types.chat.ChatCompletion:
    async with completions.stream(**ASK, response_format=City) as stream:
        return await stream.get_final_completion()


async def read_claude_stream(messages=claude) -> anthropic.types.Message:
    async with messages.stream(**ASK) as stream:
        return await stream.get_final_message()


def sync_node(state: MessagesState):
    return {"messages": [chat.invoke(state["messages"])]}


async def run_graph(_context):
    graph = StateGraph(MessagesState).add_node(zmesh.as_step(sync_node)).add_edge(START, "sync_node").compile()
    return (await graph.ainvoke({"messages": "hi"}))["messages"][-1]


@dataclass
class Notes:
    times: list[int] = field(default_factory=list)


async def run_pydantic_agent(_context):
    agent = pydantic_ai.Agent(recorded_model, instructions=f"It is {datetime.now()}.")

    @agent.tool
    @zmesh.as_step
    def note(run: pydantic_ai.RunContext[Notes]):
        run.deps.times.append(time.time_ns())

    notes = Notes()
    await agent.run("use the tool", deps=notes)
    return notes


async def run_openai_agent(_context):
    @agents.function_tool
    @zmesh.as_step
    def note(run: agents.RunContextWrapper[Notes]):
        run.context.times.append(time.time_ns())

    notes = Notes()
    agent = agents.Agent("a", model=agents.OpenAIChatCompletionsModel("m", recorded_openai), tools=[note])
    await agents.Runner.run(agent, "use the tool", context=notes)
    return notes


async def run_langchain_agent(_context):
    @zmesh.as_step
    def note(runtime: ToolRuntime[Notes]):
        """Note the time."""
        runtime.context.times.append(time.time_ns())

    notes = Notes()
    await create_agent(recorded_chat, [note]).ainvoke({"messages": "use the tool"}, context=notes)
    return notes


async def read_debounced_text(_context):
    async with pydantic_ai.Agent(recorded_model).run_stream("hi") as run:
        return "".join([text async for text in run.stream_text(delta=True)])


def ask_agents_model(context):
    arguments = None, "hi", agents.ModelSettings(), [], None, [], agents.ModelTracing.DISABLED
    return context.step(agents.OpenAIChatCompletionsModel("m", plain_openai).get_response, *arguments)


WAYS = {
    "openai create": lambda context: context.step(gpt.create, **ASK),
    "openai sync create": lambda context: context.step(sync_gpt.create, **ASK),
    "openai nonconforming reply": lambda context: context.step(gpt.create, **ASK | {"model": "nonconforming"}),
    "openai parse": lambda context: context.step(gpt.parse, **ASK, response_format=City),
    "openai sync parse": lambda context: context.step(sync_gpt.parse, **ASK, response_format=City),
    "openai responses": lambda context: context.step(plain_openai.responses.create, model="m", input="hi"),
    "openai responses parse": lambda context: context.step(
        plain_openai.responses.parse, model="m", input="hi", text_format=City
    ),
    "openai stream in a step": lambda context: context.step(read_gpt_stream),
    "openai stream=True": lambda context: context.step(gpt.create, **ASK, stream=True),
    "openai stream": lambda context: context.step(gpt.stream, **ASK),
    "openai raw response": lambda context: context.step(gpt.with_raw_response.create, **ASK),
    "openai transport": lambda _: read_gpt_stream(recorded_openai.chat.completions),
    "anthropic create": lambda context: context.step(claude.create, **ASK),
    "anthropic sync create": lambda context: context.step(sync_claude.create, **ASK),
    "anthropic parse": lambda context: context.step(claude.parse, **ASK, output_format=City),
    "anthropic stream in a step": lambda context: context.step(read_claude_stream),
    "anthropic stream=True": lambda context: context.step(sync_claude.create, **ASK, stream=True),
    "anthropic stream": lambda context: context.step(claude.stream, **ASK),
    "anthropic transport": lambda _: read_claude_stream(recorded_claude),
    "langchain invoke": lambda context: context.step(chat.invoke, "hi"),
    "langchain ainvoke": lambda context: context.step(chat.ainvoke, "hi"),
    "langchain bind_tools": lambda context: context.step(chat.bind_tools([City]).ainvoke, "hi"),
    "langchain structured": lambda context: context.step(chat.with_structured_output(City).ainvoke, "hi"),
    "langchain astream": lambda context: context.step(chat.astream, "hi"),
    "langchain agent": lambda _: zmesh.as_step(create_agent(chat).ainvoke)({"messages": "hi"}),
    "langchain sync node": run_graph,
    "langchain transport": run_langchain_agent,
    "pydantic-ai request": lambda _: zmesh.as_step(pydantic_ai.direct.model_request)(
        model, [pydantic_ai.ModelRequest.user_text_prompt("hi")]
    ),
    "pydantic-ai run": lambda _: zmesh.as_step(pydantic_ai.Agent(model).run)(
        "hi", output_type=pydantic_ai.NativeOutput(City)
    ),
    "pydantic-ai transport": run_pydantic_agent,
    "pydantic-ai debounced": read_debounced_text,
    "agents get_response": ask_agents_model,
    "agents run": lambda _: zmesh.as_step(agents.Runner.run)(agents.Agent("a"), "hi"),
    "agents transport": run_openai_agent,
}


@zmesh.function(durable=True)
async def call_model(context: zmesh.Context, way: str) -> tuple[str, str]:
    """Returns the reply as the first attempt has seen it, and as the last one has."""
    reply = repr(await WAYS[way](context))
    first = await context.step_with(id="first")(str, reply)
    await context.input("Continue?", bool)
    return first, reply
