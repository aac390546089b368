"""Read past values, resume a watch after an interruption, and handle a compacted revision."""

import trio

from replikv import Cluster, CompactedError, Settings


async def main() -> None:
    # By default, the history keeps 10,000 revisions for up to a day.
    settings = Settings(history_revisions=1000, history_age_s=3600.0)
    async with Cluster("a", settings=settings) as cluster:
        prices = cluster.store.scoped("prices/")
        monday = await prices.put("tea", 3)
        await prices.update({"tea": 4, "coffee": 5})
        friday = await prices.put("coffee", 6)
        print(f"tea was {await prices.get('tea', revision=monday)}, and is {prices['tea']}")

        seen = monday  # a watcher saves the last revision that it has fully processed
        async with prices.watch(since=seen) as changes:
            while seen < friday:
                change = await anext(changes)
                print(f"missed: {change.key} went from {change.previous} to {change.value}")
                seen = change.revision

        print(f"the history begins at revision {await prices.compact(friday)}")
        try:
            await prices.get("tea", revision=monday)
        except CompactedError as exc:
            print(f"CompactedError: {exc}")
        print(f"current values are not affected: {dict(prices.items())}")


if __name__ == "__main__":
    trio.run(main)
