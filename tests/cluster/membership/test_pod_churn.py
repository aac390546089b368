"""Seeded sequences of everything that happens to a Deployment. The data survives, and no fencing token is reused."""

import itertools
import random
import string

import pytest
import trio
from support.pods import NOTICED_S, deployment


class Churn:
    """Each disturbance leaves a pod with the data, or a backup."""

    def __init__(self, pods, chance):
        self.pods = pods
        self.chance = chance
        self.workers = chance.choice([1, 1, 2])
        self._addresses = string.ascii_letters[: chance.choice([12, 52])]  # with few, they are reused
        self._numbers = itertools.count()

    def create(self, count):
        for name in self.chance.sample([name for name in self._addresses if name not in self.pods.listed], count):
            self.pods.node_ids[name] = f"{name}{next(self._numbers)}"
            self.pods.start(name * self.workers)

    async def at_about_the_same_time(self, actions):
        async def act(delay_s, action, name):
            await trio.sleep(delay_s)
            await action(name)

        spread_s = self.chance.choice([0.01, 0.3, 3])
        async with trio.open_nursery() as nursery:
            for name, action in actions.items():
                nursery.start_soon(act, self.chance.uniform(0, spread_s), action, name)

    async def restart_container(self, name):
        await self.chance.choice([self.pods.crash, self.pods.stop])(name)
        await trio.sleep(self.chance.choice([0, 1, 5, 12]))
        self.pods.start(name * self.workers)

    async def disturb_every_pod(self, names):
        harmless = [self.restart_container, self.pods.replace_workers]
        anything = [*harmless, self.pods.kill, self.pods.kill, self.pods.delete]
        await self.at_about_the_same_time(
            {name: self.chance.choice(harmless if name == names[0] else anything) for name in names}
        )
        self.create(self.chance.randint(0, max(0, 4 - len(self.pods.listed))))

    async def recreate(self, names):
        end = self.chance.choice([self.pods.kill, self.pods.delete])
        if end == self.pods.kill:
            await trio.sleep(10)
        await self.at_about_the_same_time(dict.fromkeys(names, end))
        self.create(self.chance.choice([3, 4]))

    async def partition(self, names):
        cut = self.chance.randint(0, len(names))
        with self.pods.partitioned(names[:cut], names[cut:]):
            await trio.sleep(self.chance.choice([2, 6, 12]))

    async def roll_out(self, names):
        for name in names[:3]:
            self.create(1)
            await self.pods.ready(30)
            await self.chance.choice([self.pods.kill, self.pods.delete])(name)
            await trio.sleep(self.chance.choice([0, 2]))


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 100))])
async def test_the_data_survives_pod_churn_and_fencing_tokens_keep_increasing(autojump_clock, tmp_path, seed):
    chance, token = random.Random(seed), 0
    backup = chance.choice([None, tmp_path / "backups"])
    async with deployment(tmp_path, seed, backup=backup) as pods:
        churn = Churn(pods, chance)
        disturbances = [churn.disturb_every_pod] * 3 + [churn.partition, churn.roll_out]
        disturbances += [churn.recreate] * (2 if backup else 0)
        await pods.begin("abcde"[: chance.choice([3, 3, 4, 5])], churn.workers)
        for step in range(4):
            names = chance.sample(pods.listed, len(pods.listed))
            async with pods[names[0]].lock("x") as held:
                assert held.token > token
                token = held.token
            await pods[names[0]].store.put("discount", step)
            await trio.sleep(0.1)
            await chance.choice(disturbances)(names)
            await trio.sleep(NOTICED_S)
            await pods.ready(45)
            churn.create(max(0, 2 - len(pods.listed)))  # a single pod accepts no writes
            await pods.check(step, within_s=45)
