"""Delays what a simulated cluster does."""

import asyncio


class Late:
    def __init__(self, oracle):
        self.oracle = oracle

    async def write_timestamp(self, timeout_s):
        answer = await self.oracle.write_timestamp(timeout_s)
        await asyncio.sleep(0.08)
        return answer
