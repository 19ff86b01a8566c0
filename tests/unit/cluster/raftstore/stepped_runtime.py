"""The part of a store's runtime that runs background jobs, for fakes of a store."""


class SteppedRuntime:
    """Keeps the background jobs in `jobs` until the test runs them."""

    def __init__(self):
        self.jobs = []

    def background(self, work, done, pool=None):
        self.jobs.append((work, done))

    def work(self):
        """Run the background jobs, including those that they start. Return their number."""
        count = 0
        while self.jobs:
            work, done = self.jobs.pop(0)
            done(work(), None)
            count += 1
        return count
