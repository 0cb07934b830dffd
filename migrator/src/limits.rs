//! Every limit of the page path in one place, with the reason for its size.

use std::time::Duration;

/// One read of QEMU's stream at most: a batch of 255 pages, which is large enough that nothing that
/// is done once a batch shows in a profile, and small enough for the L2 cache.
pub const READ_BYTES: usize = (1 << 20) - (8 << 10);

/// A read of at least this much means that QEMU is sending pages, and more is about to come.
pub const STREAMING: usize = 16 << 10;

/// How long a batch may then wait to become a full one.
pub const GATHER: Duration = Duration::from_millis(4);

/// How long a batch may wait to become a full one in the first pass: on busy CPUs, QEMU needs
/// several turns to fill a batch.
pub const GATHER_FIRST: Duration = Duration::from_millis(20);

/// After so many zero pages in a row (8 MiB), a channel's batches always wait for [`GATHER`].
pub const EMPTY_MEMORY: usize = 2048;

/// Buffers of a source session: what may be unresolved at the target. 32 MiB, so that 16 sessions
/// of a host hold at most half a GiB.
pub const SOURCE_BUFFERS: usize = 32;

/// Pages that a host has sent and finds again by what others have in common with them: 1 GiB of
/// guest memory, for 16 MiB.
pub const SIMILAR_PAGES: usize = 1 << 18;

/// Words of 8 bytes that may differ in a page for it to be sent as what differs from another: half
/// of them.
pub const SIMILAR_WORDS: usize = 256;

/// Last versions of pages that all sessions of a source host keep for deltas.
pub const VERSION_BYTES: usize = 256 << 20;

/// Pages that a VM with ordinary memory has sent, and that are copied for that comparison: 256 MiB.
pub const COPIED_BASES: u32 = 1 << 16;

/// Zero pages that a session sends ahead of its target: 256 MiB. They take no room on the link, but
/// a target whose memory is preallocated has to read them, and must not be behind with that when
/// the VM stops.
pub const ZEROS_AHEAD: usize = 1 << 16;

/// Departed VMs whose memory is kept for comparison with the next ones.
pub const MEMORIES_LEFT: usize = 2;

/// They are kept until so long after the host's last move.
pub const MEMORIES_LINGER: Duration = Duration::from_secs(10);

/// Contents of one VM that its new host did not have any more: after so many, nothing is sent as
/// what differs from them.
pub const LOST_BASES: usize = 256;

/// Batches between parser and sender: enough to hide a claim's round trip behind the parsing of
/// others.
pub const CLAIMED_BATCHES: usize = 4;

/// Those of them about which the target is asked: enough to hide the round trip over the core
/// behind the sending of others.
pub const ASKED_BATCHES: usize = 3;

/// A long link has up to so many of them, which is fewer than a target's [`QUESTIONS`].
pub const ASKED_BATCHES_MAX: usize = 12;

/// Batches of a session that are being packed at a time: with so many cores one VM leaves as fast
/// as QEMU sends it.
pub const PACKED_BATCHES: usize = 8;

/// Batches that are begun before the oldest is written, if a core is free for the next. They are
/// packed while that write waits for the link, even if some take much longer than others.
pub const PACKED_AHEAD: usize = 4;

/// Batches that are begun ahead if no core is free, so that the session's own task packs them.
pub const PACKED_AHEAD_LEAST: usize = 2;

/// Pages to compress, or to decompress and hash, for which it is worth waking another core: half a
/// millisecond of work.
pub const WORTH_A_CORE: usize = 32;

/// Questions of one source about contents that its target looks for at a time: more than a source
/// has under way.
pub const QUESTIONS: usize = 16;

/// Frames between a target's socket and its placement.
pub const RECEIVED_FRAMES: usize = 4;

/// Messages between the tasks of a session.
pub const SESSION_EVENTS: usize = 64;

/// A claim that is not answered by then counts as granted: its page is sent, which costs bytes
/// only.
pub const CLAIM_TIMEOUT: Duration = Duration::from_millis(400);

/// A fetch that is not answered by then counts as lost: the source is asked.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Content that a holder still expects is waited for this long before the source is asked.
pub const PENDING_TIMEOUT: Duration = Duration::from_secs(3);

/// Contents kept of what lies in no mapped memory: 32 MiB, several VMs' ROMs many times over.
pub const KEPT_PAGES: u32 = 8192;

/// How long a leased content stays where it is, unless its reader is done earlier: longer than a
/// READ may take, so that none finds another content.
pub const LEASE: Duration = Duration::from_secs(3);

/// Pause before expected content is looked for again.
pub const PENDING_RETRY: Duration = Duration::from_millis(4);

/// Requests of one neighbour connection that wait for their answer.
pub const NEIGHBOUR_REQUESTS: usize = 64;

/// Pause after a failed connection to a neighbour, during which it counts as dead.
pub const NEIGHBOUR_BACKOFF: Duration = Duration::from_millis(300);

/// The pause after a failed connection for READs: the neighbour may be an agent that knows nothing
/// of them, and TCP does meanwhile.
pub const READER_BACKOFF: Duration = Duration::from_secs(30);

/// Data of a batch for which a READ is worth its round trip; less goes over the session's
/// connection.
pub const WORTH_A_READ: usize = 16 << 10;

/// A batch that has no place in its lane's ring by then goes over the connection. The
/// acknowledgement that frees one may be queued behind requests that only the waiting emitter can
/// answer.
pub const PLACE_WAIT: Duration = Duration::from_millis(100);

/// The device state of a checkpoint is smaller than this.
pub const DEVICE_STATE_BYTES: usize = 64 << 20;

/// A guest's disk writes wait while its backup keeps so many bytes of them for a checkpoint.
pub const KEPT_WRITE_BYTES: usize = 256 << 20;

/// Replication ends if a disk write of the guest waits, and the backup makes no progress for so long.
pub const WRITE_STALL: Duration = Duration::from_secs(3);

/// A backup's first copy stands still no longer for a holder: well within [`WRITE_STALL`].
pub const FIRST_COPY_PATIENCE: Duration = Duration::from_secs(1);

/// Replication ends if the backup makes no progress for so long.
pub const BACKUP_SILENCE: Duration = Duration::from_secs(30);
/// A carried connection is broken if its guest is paused and it delivers nothing for so long.
pub const CARRIED_STALL: Duration = Duration::from_secs(20);

/// Requests for blocks that wait for one image.
pub const IMAGE_LOADS: usize = 256;

/// An image offers no further blocks while one has waited so long: the link is then the faster way.
pub const SLOW_IMAGE: Duration = Duration::from_secs(1);

/// A host's shard of the blocks that are on their way to its rack: at least the last GiB.
pub const ARRIVING_INDEX_BYTES: usize = 16 << 20;

/// Most memory for the shadows of a protected VM's hot pages.
pub const HOT_BYTES: usize = 128 << 20;
