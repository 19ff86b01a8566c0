"""Encrypted repositories (docs/internals/formats/backup_encryption.md).

Every file is one message of Cobblestone-256, the chunked encryption of C2SP, as `cryptography` implements it. Its path
is the message's context, so a file that was altered, cut or put in another's place does not decrypt. The files are
encrypted with a random key of the repository, which a small object holds, encrypted in turn with the user's key.

That object is a *key object*. The *guard* is a false backup that keeps earlier releases from adding plain ones.
"""

import contextlib
import os
import re
import secrets
import struct
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from nokv._ext.base.crc32c import crc32c
from nokv.backup.listing import BACKUP_FILE, ID
from nokv.backup.storage import CHANGES, ENCRYPTED, KEY_OBJECT, FolderStorage, Storage, Stored, write_new, write_once
from nokv.env.ports import Buffer
from nokv.errors import Busy, Corruption, NotAllowed, NotFound, PreconditionFailed, UsageError

KEY_BYTES = 32
VERSION = 1
_HEADER_BYTES, _CHUNK_BYTES, _TAG_BYTES = 56, 16 << 10, 16  # the layout of a Cobblestone message
_SALT_BYTES, _NONCE_BYTES = 24, 12
_DERIVATION = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0"
# The line of a key file: the key and its CRC32C, both in hexadecimal.
_KEY_LINE = re.compile(r"^nokv-backup-key-1 ([0-9a-f]{64}) ([0-9a-f]{8})\s*$", re.ASCII | re.MULTILINE)
_KEY_FILE_BYTES_MAX = 4096
_MAGIC = b"NoKVKEY\0"
_KEY_OBJECT = struct.Struct(f"<8sB{_HEADER_BYTES + KEY_BYTES + _TAG_BYTES}s")  # magic, version, encrypted key
_CHECKSUM = struct.Struct("<I")  # ends a key object
_KEY_CONTEXT, _FILE_CONTEXT = b"nokv backup key 1", b"nokv backup file 1\0"
_GUARD = "00000000T000000000Z-00000000"  # the id of a false backup, which makes earlier releases fail (`_key_for`)
_NO_DATA = ("STARTED", "RUNNING", "ABANDONED")  # the markers of a backup that has failed at its start
_NOT_AUTHENTIC = "an encrypted file is cut off, has changed, or is in another's place"
_GUARD_TEXT = b"This repository is encrypted. It needs a release of NoKV after 0.8.0, and --key-file.\n"


# -- the user's key ---------------------------------------------------------------------------------------------------
def make_key_file(path: str) -> None:
    """Write a new key to a file that only its owner may read. An existing file is never replaced."""
    key = _cobblestone().Cobblestone256Encryptor.generate_key()
    text = "# The key of NoKV backups. Nobody can recover it, or restore them without it.\n"
    text += f"nokv-backup-key-1 {key.hex()} {crc32c(key):08x}\n"
    try:
        write_new(path, iter([text.encode()]), private=True)
    except FileExistsError:
        raise PreconditionFailed(f"{path} exists, and backups may need it", hint="name a new file") from None


def read_key_file(path: str | os.PathLike[str]) -> bytes:
    """Return the key in a file. Errors never repeat its content."""
    try:
        with open(path, "rb") as file:
            match = _KEY_LINE.search(file.read(_KEY_FILE_BYTES_MAX).decode("ascii", "replace"))
    except OSError as error:
        raise UsageError(f"the key file {path} cannot be read: {error.strerror}", hint="check --key-file") from None
    if match is None or crc32c(bytes.fromhex(match[1])) != int(match[2], 16):
        raise UsageError(f"{path} holds no backup key, or a mistyped one", hint="nokv backup keygen makes such files")
    return bytes.fromhex(match[1])


# -- the repository's key ---------------------------------------------------------------------------------------------
def wrap_key(user_key: bytes, key: bytes) -> bytes:
    """Return a key object, which holds the repository's `key` encrypted with the user's."""
    fields = _KEY_OBJECT.pack(_MAGIC, VERSION, _encrypt(user_key, _KEY_CONTEXT, key))
    return fields + _CHECKSUM.pack(crc32c(fields))


def unwrap_key(user_key: bytes, data: bytes, path: str) -> bytes | None:
    """Return the repository's key, or None if the user's key is wrong. The checksum tells that from Corruption."""
    fields, checksum = data[: -_CHECKSUM.size], data[-_CHECKSUM.size :]
    if not data.startswith(_MAGIC) or checksum != _CHECKSUM.pack(crc32c(fields)):
        hint = "restore it from a copy of the repository. If no backup was made yet, remove it"
        raise Corruption("the key object of the repository is damaged", path=path, hint=hint)
    if len(fields) != _KEY_OBJECT.size or data[len(_MAGIC)] != VERSION:
        raise Corruption("unknown format of a key object", path=path, hint="upgrade nokv")
    _, _, encrypted = _KEY_OBJECT.unpack(fields)
    try:
        return b"".join(_decrypt(user_key, _KEY_CONTEXT, [encrypted], path))
    except Corruption:
        return None


class EncryptedStorage:
    """Implements `Storage` on top of another one. Paths and sizes are those of the plain files.

    The first use checks the user's key, and raises NotAllowed if it is wrong, or UsageError if the repository has plain
    backups only. The first write to an empty repository makes it an encrypted one."""

    def __init__(self, inner: Storage, user_key: bytes) -> None:
        _cobblestone()
        self.name = inner.name
        self.identity = inner.identity
        self.plain_backups: set[str] = set()
        """The backups that an earlier release has put beside the encrypted ones, as of the last listing."""
        self._inner = inner
        self._user_key = user_key
        self._key: bytes | None = None  # the repository's; None until it is unlocked, and while it is empty
        self._folders: set[str] = set()  # the top-level names of the last listing
        self._lock = threading.RLock()
        self._header = "", b""  # the path and the header of the file that was last read in part

    def list(self, folder: str = "") -> Iterator[Stored]:
        listing = [*self._inner.list(folder and _stored_path(folder))]
        if not folder:
            self._unlock(listing)
        for path, size, modified_ms in listing:
            first, _, name = path.partition("/")
            if first == CHANGES or first.endswith(ENCRYPTED):
                yield Stored(f"{first.removesuffix(ENCRYPTED)}/{name}", _plain_size(size), modified_ms)

    def read(self, path: str) -> Iterator[Buffer]:
        if (key := self._key or self._unlock(self._inner.list())) is None:
            raise FileNotFoundError(f"{self.name}/{path}")
        stored = _stored_path(path)
        return _decrypt(key, _FILE_CONTEXT + path.encode(), self._inner.read(stored), f"{self.name}/{stored}")

    def read_part(self, path: str, offset: int, size: int) -> bytes:
        """Download and authenticate only the chunks that hold these bytes."""
        if (key := self._key or self._unlock(self._inner.list())) is None:
            raise FileNotFoundError(f"{self.name}/{path}")
        stored, stride = _stored_path(path), _CHUNK_BYTES + _TAG_BYTES
        known_path, header = self._header
        if known_path != path:
            header = self._inner.read_part(stored, 0, _HEADER_BYTES)
            self._header = path, header
        first, end = offset // _CHUNK_BYTES, -(-(offset + size) // _CHUNK_BYTES)
        chunks = self._inner.read_part(stored, _HEADER_BYTES + first * stride, (end - first) * stride)
        data = _decrypt_chunks(key, _FILE_CONTEXT + path.encode(), header, first, chunks, f"{self.name}/{stored}")
        return data[offset - first * _CHUNK_BYTES :][:size]

    def etag(self, path: str) -> str | None:
        return self._inner.etag(_stored_path(path))

    def write(self, path: str, data: Buffer, *, private: bool) -> None:
        encrypted = _encrypt(self._key or self._key_for(path), _FILE_CONTEXT + path.encode(), data)
        self._inner.write(_stored_path(path), encrypted, private=private)

    def delete(self, path: str) -> None:
        self._inner.delete(_stored_path(path))

    def change_key(self, new_user_key: bytes) -> None:
        """Make another key unlock the repository. If this is interrupted, the old key or both keys work."""
        listing = [*self._inner.list()]
        if (key := self._unlock(listing)) is None:
            raise NotFound(f"{self.name} holds no backup", hint="check the path; is it mounted?")
        self._store_key(new_user_key, key)
        for old in _key_objects(listing):
            self._inner.delete(old)

    def _unlock(self, listing: Iterable[Stored]) -> bytes | None:
        """Return the repository's key, or None if the repository is empty."""
        files = [*listing]
        paths = [stored.path.partition("/") for stored in files]
        folders = {folder for folder, _, _ in paths}
        # An interrupted backup exposes its rows too. One that the guard has stopped has stored only markers.
        self.plain_backups = {
            folder for folder, _, name in paths if ID.fullmatch(folder) and folder != _GUARD and name not in _NO_DATA
        }

        # The repository is encrypted, has lost its key object, is plain, or is empty.
        if names := _key_objects(files):
            # A running `backup follow` keeps its key when the user's key is changed, but not when the repository is
            # replaced. It is the same one if an encrypted folder or a key object of the last listing is still there.
            is_same = any(name.endswith(ENCRYPTED) or name in names for name in folders & self._folders)
            if self._key is None or not is_same:
                self._key = self._open_any(names)
        elif any(folder.endswith(ENCRYPTED) for folder in folders):
            raise Corruption("the key object is missing", path=f"{self.name}/KEY-*", hint="restore it from a copy")
        elif any(ID.fullmatch(folder) for folder in folders - {_GUARD}):
            hint = "leave the key out, or name a new repository for encrypted backups"
            raise UsageError(f"{self.name} is not encrypted, and a key was given", hint=hint)
        else:
            self._key = None
        self._folders = folders
        return self._key

    def _open_any(self, names: Iterable[str]) -> bytes:
        """Return the repository's key from any of these key objects. A wrong key is reported before any damage."""
        errors: list[NotAllowed | Corruption] = []
        for name in names:
            try:
                if key := unwrap_key(self._user_key, b"".join(self._inner.read(name)), f"{self.name}/{name}"):
                    return key
                hint = "give the repository's key with --key-file; after nokv backup rekey, that is the new one"
                errors.insert(0, NotAllowed(f"this key does not unlock {self.name}", hint=hint))
            except Corruption as error:
                errors.append(error)
        raise errors[0]

    def _key_for(self, new_path: str) -> bytes:
        """Return the repository's key. If there is none, the first file of a backup makes one."""
        with self._lock:
            with contextlib.suppress(NotFound):  # the first write creates a folder
                if key := self._unlock(self._inner.list()):
                    return key
            if new_path.startswith(f"{CHANGES}/"):
                raise NotFound(f"{self.name} has lost its key object", hint="is it mounted?")

            # The repository is empty. Store the guard, and then a new key.
            if isinstance(self._inner, FolderStorage):
                # Earlier releases fail when they read this as a backup's list, before they have stored any data.
                for path in (f"{_GUARD}/ENCRYPTED", f"{_GUARD}/{BACKUP_FILE}/ENCRYPTED"):
                    with contextlib.suppress(FileExistsError):
                        self._inner.write(path, _GUARD_TEXT, private=False)
            key = bytes(_cobblestone().Cobblestone256Encryptor.generate_key())
            name = self._store_key(self._user_key, key)
            # Two commands may do this at once. Each writes before it lists, so at most one sees only its own key.
            if _key_objects(self._inner.list()) != [name]:
                self._inner.delete(name)
                raise Busy(f"another command is making the first backup in {self.name}", hint="run this one again")
            self._key = key
            return key

    def _store_key(self, user_key: bytes, key: bytes) -> str:
        """Write a new key object, read it back, and return its name."""
        name, data = f"KEY-{secrets.token_hex(8)}", wrap_key(user_key, key)
        write_once(self._inner, name, data, private=False)
        if b"".join(self._inner.read(name)) != data:
            raise Corruption("the repository returned other bytes than it was given", path=f"{self.name}/{name}")
        return name


def _key_objects(listing: Iterable[Stored]) -> list[str]:
    return [stored.path for stored in listing if KEY_OBJECT.fullmatch(stored.path)]


def _stored_path(path: str) -> str:
    """Return the path in the repository. Earlier releases do not take such a folder for a backup, or prune it."""
    first, slash, name = path.partition("/")
    return path if first == CHANGES else f"{first}{ENCRYPTED}{slash}{name}"


# -- Cobblestone ------------------------------------------------------------------------------------------------------
def _cobblestone() -> Any:
    try:
        from cryptography import cobblestone
    except ImportError:
        message = "encrypted backups need the package cryptography, in version 50 or later"
        raise UsageError(message, hint="pip install 'cryptography>=50'") from None
    return cobblestone


def _plain_size(size: int) -> int:
    """Return the size of a message's plain text. Its last chunk is never full, and may be empty."""
    chunks, last_bytes = divmod(max(size - _HEADER_BYTES - _TAG_BYTES, 0), _CHUNK_BYTES + _TAG_BYTES)
    return chunks * _CHUNK_BYTES + last_bytes


def _encrypt(key: bytes, context: bytes, data: Buffer) -> bytes:
    encryptor = _cobblestone().Cobblestone256Encryptor(key, context)
    return bytes(encryptor.update(data) + encryptor.finalize())


def _decrypt(key: bytes, context: bytes, pieces: Iterable[Buffer], path: str) -> Iterator[bytes]:
    """Yield authenticated pieces. The message is known to be complete only at the end."""
    from cryptography.exceptions import InvalidTag

    decryptor = _cobblestone().Cobblestone256Decryptor(key, context)
    try:
        for piece in pieces:
            yield decryptor.update(piece)
        yield decryptor.finalize()
    except InvalidTag:
        raise Corruption(_NOT_AUTHENTIC, path=path) from None


def _decrypt_chunks(key: bytes, context: bytes, header: bytes, first: int, chunks: bytes, path: str) -> bytes:
    """Decrypt consecutive chunks of a message, beginning with the number `first`.

    Cobblestone is designed for this, but the library only decrypts from the start. This function never encrypts, so a
    mistake in it could only refuse a file."""
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.hashes import SHA512
    from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

    salt, commitment = header[:_SALT_BYTES], header[_SALT_BYTES:]
    size = KEY_BYTES + _NONCE_BYTES + _HEADER_BYTES - _SALT_BYTES
    derived = HKDFExpand(SHA512(), size, _DERIVATION + salt + context).derive(key)
    cipher, base_nonce = AESGCM(derived[:KEY_BYTES]), int.from_bytes(derived[KEY_BYTES : KEY_BYTES + _NONCE_BYTES])
    stride = _CHUNK_BYTES + _TAG_BYTES
    try:
        if not secrets.compare_digest(commitment, derived[KEY_BYTES + _NONCE_BYTES :]):
            raise InvalidTag
        return b"".join(
            cipher.decrypt((base_nonce ^ number).to_bytes(_NONCE_BYTES), chunks[start : start + stride], None)
            for number, start in enumerate(range(0, len(chunks), stride), first)
        )
    except InvalidTag:
        raise Corruption(_NOT_AUTHENTIC, path=path) from None
