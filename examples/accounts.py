"""One actor per account, spread over any number of machines. Each account lives on one machine at a time.

zmesh-node --agent examples/accounts.py --workers 2    # on one machine or several
python examples/accounts.py alice 5                    # prints the new balance, and which node has the account

Stop a node, or start one more: the accounts move, and no payment is lost or counted twice.
"""

import sys
from dataclasses import dataclass

import zmesh


@zmesh.actor
@dataclass
class Account:
    balance: int = 0

    @zmesh.function(raises=ValueError)
    def pay(self, context: zmesh.Context, amount: int) -> str:
        """Add ``amount`` to the balance. A negative amount is a withdrawal."""
        self.balance += amount
        # If the method raises, zmesh rolls back the change to the balance.
        if self.balance < 0:
            raise ValueError(f"{context.actor_key} lacks {-self.balance}")
        return f"{context.actor_key} has {self.balance}, on {context.network.node_id}"


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    try:
        print(zmesh.connect().remote(Account.pay, key=sys.argv[1])(int(sys.argv[2])))
    except (ValueError, zmesh.NetworkError) as error:
        sys.exit(str(error))
