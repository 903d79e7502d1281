"""Two nodes that use the whole agent API. docs/guides/agents.md explains each step.

python examples/agent_network.py
"""

import zmesh


async def main() -> None:
    alpha = zmesh.AgentNetworkManager()
    beta = zmesh.AgentNetworkManager()
    try:
        await alpha.join_network()
        await beta.join_network(bootstrap_nodes=alpha.info().addresses)

        planner = await alpha.register_agent(1, ["plan"])
        worker = await beta.register_agent(2, ["translate"], metadata={"language": "fr"})
        found: zmesh.AgentNode = await alpha.registry.wait_for_agent(2, timeout_s=30)
        print("found agent", found.agent_id, found.capabilities, found.metadata)

        # The ttl is in milliseconds, so this message expires after 30 seconds.
        task = zmesh.AgentMessage(from_agent=1, to_agent=found.agent_id, payload=b"hello", ttl=30_000)
        await alpha.send_message(task)
        message = await anext(worker)
        print("agent 2 got", message.payload, "from agent", message.from_agent)

        await alpha.broadcast_message(b"wrap up")
        for agent in (planner, worker):
            message = await anext(agent)
            print("agent", agent.agent_id, "got", message.payload)

        await beta.sync_state(zmesh.DistributedState(state_id="translation", agent_id=2, data=b"bonjour"))
        await worker.send(1, b"translated")
        await anext(planner)  # The receiver of a message reads what its sender has written.
        if state := await alpha.state.get("translation"):
            print("agent", state.agent_id, "stored", state.data)
    finally:
        await beta.leave_network()
        await alpha.leave_network()


if __name__ == "__main__":
    zmesh.run(main())
