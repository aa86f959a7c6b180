"""A stand-in for a mounted bucket: this process obeys the documented rules of Mountpoint for S3 or goofys in a folder.

Both take only sequential writes to a new file, which is not readable until it is closed. Mountpoint also has no rename,
no write after fsync, no deleting of a file that is being written, and no deleting at all without --allow-delete.
There, an empty file is still being uploaded after it was closed, and a directory vanishes with its last file.
"""

import errno
import io
import os
from pathlib import Path


def refuse(code):
    raise OSError(code, os.strerror(code))


def mount(monkeypatch, folder, kind, allows_delete=True):
    folder.mkdir()
    real_open, real_fsync, writing = io.open, os.fsync, {}

    def inside(file):
        path = Path(f"/proc/self/fd/{file}" if isinstance(file, int) else file).resolve()
        return path if path.is_relative_to(folder) else None

    class Upload(io.FileIO):
        is_flushed = False

        def write(self, data):
            if self.is_flushed or writing.get(self.path) is not self:
                refuse(errno.EINVAL)
            return super().write(data)

        def seek(self, offset, whence=os.SEEK_SET):
            if (offset, whence) not in ((0, os.SEEK_CUR), (self.tell(), os.SEEK_SET)):
                refuse(errno.EINVAL)
            return self.tell()

        def close(self):
            writing.pop(self.path, None)  # closing any descriptor completes the upload
            super().close()

    def opened(file, mode="r", *arguments, **keywords):
        if (path := inside(file)) is None or mode in ("r", "rb"):
            return refuse(errno.EPERM) if path in writing else real_open(file, mode, *arguments, **keywords)
        if mode not in ("wb", "xb") or (path.exists() and not isinstance(file, int)):
            refuse(errno.EPERM)
        upload = writing[path] = Upload(file, mode)
        upload.path = path
        return io.BufferedWriter(upload)

    def fsync(descriptor):
        if kind == "mountpoint" and inside(descriptor) in writing:
            writing[inside(descriptor)].is_flushed = True
        real_fsync(descriptor)

    def guard(name, error_of):
        def guarded(path, *arguments, real=getattr(os, name), **keywords):  # noqa: B008
            if kind == "mountpoint" and inside(path) and not Path(path).stat().st_size:
                refuse(errno.EPERM)
            if inside(path) and (code := error_of(inside(path))):
                refuse(code)
            real(path, *arguments, **keywords)
            parent = Path(path).parent
            if kind == "mountpoint" and inside(parent) not in (None, folder) and not any(parent.iterdir()):
                parent.rmdir()

        monkeypatch.setattr(os, name, guarded)

    monkeypatch.setattr(io, "open", opened)
    monkeypatch.setattr(os, "fsync", fsync)
    for name in ("rename", "replace"):
        guard(name, lambda path: errno.ENOSYS if kind == "mountpoint" else errno.EBUSY * (path in writing))
    guard("unlink", lambda path: errno.EPERM * (kind == "mountpoint" and (path in writing or not allows_delete)))
    guard("link", lambda path: errno.ENOSYS)
    return folder
