"""State machines with the bugs that applications have."""

import json

from replikv import StateMachine


class Bank(StateMachine):
    """Accounts. The command ``b"ann +5"`` deposits 5, and ``b"ann bob 5"`` transfers 5."""

    def __init__(self):
        self.accounts = {}

    def apply(self, position, command):
        *payers, name, amount = command.decode().split()
        if self.accounts.get(name, 0) + int(amount) < 0:
            raise ValueError(f"{name} has only {self.accounts.get(name, 0)}")
        for payer in payers:
            self.accounts[payer] -= int(amount)
        self.accounts[name] = self.accounts.get(name, 0) + int(amount)
        return b"%d" % self.accounts[name]

    def snapshot(self):
        return iter([json.dumps(self.accounts, sort_keys=True).encode()])

    def restore(self, chunks):
        self.accounts = json.loads(b"".join(chunks))


class FailsAtOnce(Bank):
    """Cannot take a snapshot while the account "bad" has a balance."""

    def snapshot(self):
        if self.accounts.get("bad"):
            raise TypeError("a bad account is not serializable")
        return super().snapshot()


class FailsLater(Bank):
    """Likewise, but only after its first chunk."""

    def snapshot(self):
        def chunks(good, is_bad):
            yield b" "
            if is_bad:
                raise TypeError("a bad account is not serializable")
            yield from good

        return chunks(super().snapshot(), self.accounts.get("bad"))


class YieldsText(Bank):
    """Likewise, but the mistake is a chunk's type."""

    def snapshot(self):
        return iter(["text"]) if self.accounts.get("bad") else super().snapshot()


def accounts(bank):
    return dict(bank.accounts)
