from nokv._ext.engine.fetcher import Fetcher
from nokv._ext.engine.view import Store

def read_ahead(db: Store, keys: list[bytes], fetcher: Fetcher) -> None: ...
