"""The write-ahead log. Each write uses one frame, one ``pwrite`` and one ``fdatasync``.

Segments are zero-filled and synced in advance, so a sync does not have to write file metadata.

The ``records`` module encodes frame contents. ``frames`` encodes the frames and detects torn and damaged ones.
``segments`` creates the files, and ``replay`` reads the log at startup.
"""

from collections.abc import Sequence
from pathlib import Path

from replikv.errors import InternalError, StorageError
from replikv.raft.entries import HardState, SnapshotMetadata
from replikv.raft.stable import Write
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import File, FileSystem, remove_temporaries
from replikv.storage.frames import FIRST_SEQUENCE, encode_frame, frame_bytes
from replikv.storage.records import encode_header_records, encode_writes
from replikv.storage.replay import Replay, open_log_for_append, scan_log, sync, wipe
from replikv.storage.segments import FRAMES_START, Segment, SegmentAllocator, SegmentHeader, segment_names

__all__ = ["Wal"]


class Wal:
    """A log that is open for appending. Use :meth:`create` or :meth:`open` to get one."""

    marker: SnapshotMetadata
    """The newest snapshot's metadata, which is written at the start of each new segment. The caller must update it."""

    def __init__(
        self,
        filesystem: FileSystem,
        directory: Path,
        *,
        segment_bytes: int,
        ahead: bool,
        identity: bytes,
        marker: SnapshotMetadata,
        hard_state: HardState,
    ) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._allocator = SegmentAllocator(filesystem, directory, segment_bytes, ahead=ahead)
        self._identity = identity
        self.marker = marker
        self._hard_state = hard_state
        # The index of the last entry. The next entry must follow it or replace an earlier one.
        self._last_index = marker.index
        # The segments, in order. The last one is open as _file and receives new frames. The list is empty only until
        # the first call to _cut.
        self._segments: list[Segment] = []
        self._file: File | None = None
        # The next frame's offset in the last segment, its sequence number, and the previous frame's checksum.
        self._offset = 0
        self._sequence = FIRST_SEQUENCE
        self._previous = 0
        # A write that fails because the disk is full may leave stray bytes after _offset. This is the offset where
        # those bytes end, or 0 if there are none.
        self._leftover_end = 0
        self._failure: BaseException | None = None

    # -- creating and opening ------------------------------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        filesystem: FileSystem,
        directory: Path,
        *,
        segment_bytes: int,
        ahead: bool,
        identity: bytes,
        marker: SnapshotMetadata,
        hard_state: HardState,
    ) -> Wal:
        """Durably create a log that starts after ``marker``, deleting any segments left by an earlier attempt."""
        remove_temporaries(filesystem, directory)
        for _, name in segment_names(filesystem.list_directory(directory)):
            filesystem.unlink(directory / name)
        filesystem.sync_directory(directory)
        wal = cls(
            filesystem,
            directory,
            segment_bytes=segment_bytes,
            ahead=ahead,
            identity=identity,
            marker=marker,
            hard_state=hard_state,
        )
        try:
            wal._append([], ())
        except BaseException:
            wal.close()
            raise
        return wal

    @classmethod
    def open(
        cls, filesystem: FileSystem, directory: Path, *, segment_bytes: int, ahead: bool
    ) -> tuple[Wal, Replay] | None:
        """Open the log in the directory, and return it with its replayed contents, or None if it was never written.

        A torn final frame is durably truncated. Any other deviation from what was written raises CorruptionError with
        the file and offset.
        """
        filesystem.sync_directory(directory)  # after a crash, a file may be listed but not yet durable
        remove_temporaries(filesystem, directory)
        scan = scan_log(filesystem, directory)
        replay = scan.replay
        if replay.identity is None or replay.marker is None:
            return None
        wal = cls(
            filesystem,
            directory,
            segment_bytes=segment_bytes,
            ahead=ahead,
            identity=replay.identity,
            marker=replay.marker,
            hard_state=replay.hard_state,
        )
        wal._segments, wal._file = scan.segments, open_log_for_append(filesystem, scan)
        wal._offset, wal._sequence, wal._previous = scan.offset, scan.sequence, scan.previous
        wal._last_index = replay.last_index
        return wal, replay

    @property
    def frames_written(self) -> int:
        """The total number of frames ever written to this log, including the first.

        The first frame contains only header records.
        """
        return self._sequence - FIRST_SEQUENCE

    # -- writing -------------------------------------------------------------------------------------------------------

    def write(self, writes: Sequence[Write]) -> None:
        """Append the writes as one frame and sync it. Raises the same errors as ``Storage.write``.

        If the entries would leave a gap, raises InternalError before writing anything.
        """
        self._check_not_failed()
        last_index = self._last_index_after(writes)
        fragments = encode_writes(writes)
        if not fragments:
            return
        try:
            self._append(fragments, writes)
        except StorageFullError:
            raise
        except BaseException as error:
            self._failure = error
            raise
        self._last_index = last_index

    def release(self, index: int) -> None:
        """Delete the segments that contain no entries beyond ``index``, except for the last segment.

        If the disk is too full to delete them, or another program has one open on Windows, the segments remain until
        the next call. Any other failure is fatal, as it is for a write, because it is unknown which deletions are
        durable and further deletions could leave a gap.
        """
        self._check_not_failed()
        # A segment's first frame repeats the identity, term and vote. Until the last segment has a frame, the previous
        # segment is still needed for that state.
        needed = 1 if self._offset > FRAMES_START else 2
        temporary_errors = StorageError if self._filesystem.open_files_are_pinned else StorageFullError
        try:
            while len(self._segments) > needed and self._segments[0].last_index <= index:
                try:
                    self._filesystem.unlink(self._segments[0].path)
                except temporary_errors:
                    return  # copy-on-write file systems need free space to delete a file
                del self._segments[0]
                # Sync after each deletion. Otherwise, a crash could undo the first of two deletions and leave a gap.
                self._filesystem.sync_directory(self._directory)
        except BaseException as error:
            self._failure = error
            raise

    def missing(self) -> list[Path]:
        """Return the paths of any segments that have disappeared from the directory."""
        return [segment.path for segment in self._segments if not self._filesystem.exists(segment.path)]

    def close(self) -> None:
        """Close the files and stop the background thread."""
        self._allocator.close()
        if self._file is not None:
            self._file.close()
        if self._failure is None:
            self._failure = InternalError("the log was closed")

    def _check_not_failed(self) -> None:
        if self._failure is not None:
            raise StorageError(
                f"{self._directory} accepts no more writes after a failure ({self._failure}): restart this peer"
            ) from self._failure

    def _append(self, fragments: list[bytes], writes: Sequence[Write]) -> None:
        if self._leftover_end:
            self._wipe_leftover()
        if self._offset == FRAMES_START:
            fragments = self._header_records() + fragments
        if self._file is None or self._offset + frame_bytes(_length(fragments)) > self._segments[-1].header.length:
            if self._offset != FRAMES_START:
                fragments = self._header_records() + fragments
            self._cut(fragments, writes)
        file = self._file
        assert file is not None
        frame, checksum = encode_frame(fragments, self._sequence, self._previous)
        try:
            file.pwrite(frame, self._offset)
        except StorageFullError:
            self._leftover_end = self._offset + len(frame)
            raise
        sync(file)
        self._offset += len(frame)
        self._sequence, self._previous = self._sequence + 1, checksum
        segment = self._segments[-1]
        for write in writes:
            if write.entries:
                segment.last_index = max(segment.last_index, write.entries[-1].index)
            if write.hard_state is not None:
                self._hard_state = write.hard_state
        if self._offset > segment.header.length // 2:
            self._allocator.prepare()

    def _cut(self, fragments: list[bytes], writes: Sequence[Write]) -> None:
        """Start a new segment that is large enough for a frame containing ``fragments``."""
        header = SegmentHeader(
            sequence=self._segments[-1].header.sequence + 1 if self._segments else 1,
            first_index=next((write.entries[0].index for write in writes if write.entries), self._last_index + 1),
            length=0,
            frame_sequence=self._sequence,
            previous=self._previous,
        )
        segment, file = self._allocator.allocate(header, frame_bytes(_length(fragments)))
        if self._file is not None:
            self._file.close()
        self._segments.append(segment)
        self._file, self._offset = file, FRAMES_START

    def _header_records(self) -> list[bytes]:
        return encode_header_records(self._identity, self.marker, self._hard_state)

    def _wipe_leftover(self) -> None:
        """Zero out the bytes left by a failed write.

        Otherwise, they could cause a later torn write to be mistaken for corruption.
        """
        assert self._file is not None
        wipe(self._file, self._offset, self._leftover_end)
        sync(self._file)
        self._leftover_end = 0

    def _last_index_after(self, writes: Sequence[Write]) -> int:
        last_index = self._last_index
        for write in writes:
            if write.snapshot is not None:
                last_index = write.snapshot.index
            if write.entries:
                if write.entries[0].index > last_index + 1:
                    raise InternalError(f"entry {write.entries[0].index} cannot follow entry {last_index}")
                last_index = write.entries[-1].index
        return last_index


def _length(fragments: list[bytes]) -> int:
    return sum(map(len, fragments))
