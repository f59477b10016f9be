"""Files on Windows, where an access control list (ACL) takes the place of a file's mode."""

import errno
import msvcrt
import os
import shutil
import stat
import sys
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Any, cast

import pywintypes
import win32api
import win32file
import win32security
import winerror

from swarm.platform.windows.errors import os_errors, retry_while_held
from swarm.text.escaping import shell_word

assert sys.platform == "win32"

NO_FOLLOW = 1 << 30  # The C runtime does not use this bit.
NO_WAIT = 0  # No folder can contain a named pipe.
SHARE_ALL = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE | win32file.FILE_SHARE_DELETE

_ACCESS = {
    os.O_RDONLY: win32file.GENERIC_READ,
    os.O_WRONLY: win32file.GENERIC_WRITE,
    os.O_RDWR: win32file.GENERIC_READ | win32file.GENERIC_WRITE,
}
_MAX_TRANSFER_BYTES = 2**30
"""The system counts the bytes of one read or write in 32 bits."""
_PRIVILEGED_SIDS = ("S-1-5-18", "S-1-5-32-544", "S-1-3-4")
"""The security identifiers of the system, of the administrators, and of whoever owns the file."""


def open_descriptor(path: Path | str | bytes, flags: int, mode: int = 0o666) -> int:
    """`os.open` would use text mode, ignore `mode`, and forbid removing the file while it is open."""
    file = Path(os.fsdecode(path))
    _refuse_folder(file)
    return retry_while_held(lambda: open_with_sharing(file, flags, mode, SHARE_ALL), file)


def open_with_sharing(path: Path | str, flags: int, mode: int, sharing: int) -> int:
    """Open a file, and let others open it meanwhile only for the kinds of access in `sharing`."""
    access = _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)]
    attributes = win32file.FILE_FLAG_OPEN_REPARSE_POINT if flags & NO_FOLLOW else win32file.FILE_ATTRIBUTE_NORMAL
    with os_errors(path):
        security = None if mode & (stat.S_IRWXG | stat.S_IRWXO) else _owner_only_security()
        handle = win32file.CreateFile(str(path), access, sharing, security, _disposition(flags), attributes, None)
    descriptor = msvcrt.open_osfhandle(int(handle.Detach()), os.O_NOINHERIT | (flags & os.O_APPEND))

    if flags & NO_FOLLOW and os.fstat(descriptor).st_file_attributes & stat.FILE_ATTRIBUTE_REPARSE_POINT:
        os.close(descriptor)
        raise OSError(errno.ELOOP, "it is a link", str(path))
    return descriptor


def _disposition(flags: int) -> int:
    if not flags & os.O_CREAT:
        return win32file.TRUNCATE_EXISTING if flags & os.O_TRUNC else win32file.OPEN_EXISTING
    if flags & os.O_EXCL:
        return win32file.CREATE_NEW
    return win32file.CREATE_ALWAYS if flags & os.O_TRUNC else win32file.OPEN_ALWAYS


def _owner_only_security() -> Any:
    # The ACL is protected (P) from the folder's entries, and allows (A) this user all access to the file (FA).
    acl = f"D:P(A;;FA;;;{user_id()})"
    security = pywintypes.SECURITY_ATTRIBUTES()
    security.bInheritHandle = False
    security.SECURITY_DESCRIPTOR = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(
        acl, win32security.SDDL_REVISION_1
    )
    return security


def _refuse_folder(path: Path) -> None:
    """Windows would only deny access, which looks like a file that another program holds."""
    if path.is_dir() and not path.is_symlink():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    buffer = memoryview(bytearray(size_bytes))
    read_bytes = read_into_at(descriptor, buffer, offset)
    return bytes(buffer[:read_bytes])


def read_into_at(descriptor: int, buffer: memoryview, offset: int) -> int:
    if not buffer.nbytes:
        return 0
    handle = msvcrt.get_osfhandle(descriptor)
    request = _request_at(offset)
    target = cast(Any, buffer.cast("B")[:_MAX_TRANSFER_BYTES])
    try:
        with os_errors():
            win32file.ReadFile(handle, target, request)
            return win32file.GetOverlappedResult(handle, request, False)
    except OSError as error:
        if error.winerror != winerror.ERROR_HANDLE_EOF:
            raise
        return 0


def write_at(descriptor: int, data: memoryview, offset: int) -> int:
    source = cast(Any, data[:_MAX_TRANSFER_BYTES])
    with os_errors():
        _, written_bytes = win32file.WriteFile(msvcrt.get_osfhandle(descriptor), source, _request_at(offset))
    return written_bytes


def _request_at(offset: int) -> Any:
    request = pywintypes.OVERLAPPED()
    request.OffsetHigh, request.Offset = divmod(offset, 2**32)
    return request


def resize_file(descriptor: int, size_bytes: int) -> None:
    """`os.ftruncate` would write all the zeros."""
    with os_errors():
        win32file.SetFileInformationByHandle(msvcrt.get_osfhandle(descriptor), win32file.FileEndOfFileInfo, size_bytes)


def reserve_space(descriptor: int, size_bytes: int) -> None:
    """A file that is not marked as sparse has space for its whole length."""
    if os.fstat(descriptor).st_size < size_bytes:
        resize_file(descriptor, size_bytes)


def allocated_bytes(path: Path) -> int:
    """Our files have no holes, because none is marked as sparse."""
    return path.stat().st_size


def clone_content(source: int, target: int) -> None:
    raise OSError(errno.EOPNOTSUPP, "NTFS cannot share blocks between files")


def start_writeback(descriptor: int) -> None:
    """Windows takes no such hint."""


def set_direct_io(descriptor: int, *, is_direct: bool) -> bool:
    """Windows cannot bypass its cache for a file that is open already."""
    return False


def sync_path(path: Path) -> None:
    """Only a writable file can be synced. In place of syncing a folder, `rename_path` writes through to the disk."""
    if path.is_dir():
        return
    descriptor = open_descriptor(path, os.O_WRONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def rename_path(source: Path, target: Path) -> None:
    if stat.S_ISDIR(source.lstat().st_mode):
        # Windows never replaces a folder.
        if target.exists() and any(target.iterdir()):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(target))
        with suppress(FileNotFoundError):
            retry_while_held(target.rmdir, target)
    else:
        _refuse_folder(target)
    flags = win32file.MOVEFILE_REPLACE_EXISTING | win32file.MOVEFILE_WRITE_THROUGH
    retry_while_held(lambda: win32file.MoveFileExW(str(source), str(target), flags), target)


def remove_file(path: Path, *, missing_ok: bool = False) -> None:
    _refuse_folder(path)
    retry_while_held(lambda: path.unlink(missing_ok=missing_ok), path)


def prune_file(path: Path) -> None:
    """Waiting would not help, because this process itself may have mapped the file."""
    with suppress(PermissionError):
        path.unlink(missing_ok=True)


def remove_tree(folder: Path, *, ignore_errors: bool = False) -> None:
    try:
        retry_while_held(lambda: shutil.rmtree(folder), folder)
    except OSError:
        if not ignore_errors:
            raise
        shutil.rmtree(folder, ignore_errors=True)  # The attempts above stopped at the first held file.


@cache
def user_id() -> str:
    sid, _ = _token_information(win32security.TokenUser)
    return win32security.ConvertSidToStringSid(sid)


def _token_information(kind: int) -> Any:
    with os_errors():
        token = cast(Any, win32security.OpenProcessToken(win32api.GetCurrentProcess(), win32security.TOKEN_QUERY))
        with closing(token):
            return win32security.GetTokenInformation(token, kind)


def is_owned_by_user(path: Path) -> bool:
    with os_errors(path):
        security = win32security.GetFileSecurity(str(path), win32security.OWNER_SECURITY_INFORMATION)
    owner = security.GetSecurityDescriptorOwner()
    # What an elevated process creates belongs to the administrators, whom its token then names as the owner.
    default_owner = _token_information(win32security.TokenOwner)
    return owner == default_owner or win32security.ConvertSidToStringSid(owner) == user_id()


def is_owner_only(path: Path) -> bool:
    with os_errors(path):
        security = win32security.GetFileSecurity(str(path), win32security.DACL_SECURITY_INFORMATION)
    acl = cast(Any, security.GetSecurityDescriptorDacl())
    if acl is None:  # Without a list, everyone has access.
        return False
    for index in range(acl.GetAceCount()):
        (kind, _), *_, sid = acl.GetAce(index)
        is_trusted = win32security.ConvertSidToStringSid(sid) in (user_id(), *_PRIVILEGED_SIDS)
        if kind != win32security.ACCESS_DENIED_ACE_TYPE and not is_trusted:
            return False
    return True


def owner_only_command(path: Path) -> str:
    return f"icacls {shell_word(path)} /inheritance:r /grant:r *{user_id()}:F"


def let_others_read(descriptor: int) -> None:
    """A temporary file has already inherited its folder's ACL."""
