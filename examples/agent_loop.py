"""An agent loop with two tools and a human approval. The job resumes if you kill its worker at any time.

zmesh-node --agent examples/agent_loop.py       # one worker, or several
python examples/agent_loop.py order-7           # asks for approval; after Ctrl-C, run it again to rejoin the job
"""

import sys
from dataclasses import dataclass

import zmesh


@dataclass
class Move:
    tool: str  # This is empty in the model's final answer.
    text: str


def think(history: list[str]) -> Move:
    """Put your language model here. Its answers are recorded, so it need not be deterministic."""
    moves = [Move("look_up", history[0]), Move("refund", history[-1]), Move("", f"Closed: {history[-1]}")]
    return moves[len(history) - 1]


def look_up(order: str) -> str:
    return f"30 EUR for {order}"


def refund(what: str, key: str) -> str:
    """Call your payment service here. Pass ``key`` as its idempotency key, so that a retry cannot refund twice."""
    return f"refunded {what} (payment {key[:8]})"


@zmesh.function(durable=True)
async def support(context: zmesh.Context, order: str) -> str:
    """Look into a complaint about an order."""
    history = [order]
    while (move := await context.step(think, history)).tool:
        if move.tool == "look_up":
            history.append(await context.step(look_up, move.text))
        elif await context.input(f"Refund {move.text}?", bool):
            history.append(await context.step(refund, move.text, context.key("refund")))
        else:
            history.append("the refund was declined")
    return move.text


if __name__ == "__main__":
    order = sys.argv[1] if sys.argv[1:] else "order-7"
    job = zmesh.connect().remote(support).spawn_as(order, order)
    asked = ""
    for status in job.watch():
        if status.question_id not in ("", asked):
            asked = status.question_id
            job.answer(input(f"{status.question} [y/N] ").strip().lower() in ("y", "yes"), question_id=asked)
    print(job.result())
