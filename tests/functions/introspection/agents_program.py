"""Runs an agent of each framework with the remotes of each API. The prompt names the combination."""

import asyncio

import agents
import langchain.agents
import langchain_openai
import langgraph.prebuilt
import pydantic_ai

import zmesh
from tests.functions.introspection.travel import Diary, book, stops, weather
from zmesh.node.clients.server import accepting_clients

agents.set_default_openai_api("chat_completions")


async def run_agents(mesh, api, found):
    typed = [mesh.remote(weather), mesh.remote(book), mesh.remote(Diary.note, key="ann")]
    for kind, tools in {"typed": typed, "discovered": [mesh.remote(info) for info in found]}.items():
        await pydantic_ai.Agent("openai-chat:scripted", tools=tools).run(f"pydantic-ai {api} {kind}")
        model = langchain_openai.ChatOpenAI(model="scripted")
        bound = [each["function"]["name"] for each in model.bind_tools(tools).kwargs["tools"]]
        assert bound == list(langgraph.prebuilt.ToolNode(tools).tools_by_name)
        graph = langchain.agents.create_agent(model, tools=tools)
        await graph.ainvoke({"messages": f"langgraph {api} {kind}"})
        agent = agents.Agent("traveller", model="scripted", tools=[agents.function_tool(each) for each in tools])
        await agents.Runner.run(agent, f"openai-agents {api} {kind}")


@zmesh.function(durable=True)
async def in_job(context: zmesh.Context, found: list[zmesh.FunctionInfo]) -> None:
    await run_agents(context.network, "job", found)


async def main():
    async with zmesh.AgentNetwork() as network, accepting_clients(network), zmesh.AsyncClient() as client:
        for function in (weather, book, stops, Diary):
            await network.serve(function)
        found = await client.functions()
        await run_agents(network, "network", found)
        await run_agents(client, "async", found)
        blocking = zmesh.connect()
        await run_agents(blocking, "blocking", found)
        await asyncio.to_thread(blocking.close)
        await network.serve(in_job)
        job = await client.remote(in_job).spawn(found)
        await job.result()


asyncio.run(main())
