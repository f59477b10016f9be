"""Creates memory that processes share, and maps memory and files.

Shared memory behaves like a file: give it a size with `resize_file`, and map it with `mmap.mmap`.
"""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import memory as _system
else:
    from swarm.platform.posix import memory as _system

MEMORY_NAME = _system.MEMORY_NAME
make_shared_fd = _system.make_shared_fd
map_private_pages = _system.map_private_pages
map_copy_on_write = _system.map_copy_on_write
drop_private_pages = _system.drop_private_pages
drop_shared_pages = _system.drop_shared_pages
