//! The log's RocksDB settings, each with its reason.

use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel};

/// The sizes of a database, for all groups together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Maximum bytes of the newest entries that are cached in memory, so that replication and apply need not read the
    /// disk. The oldest writes are dropped first, whatever their group.
    pub tail_cache_bytes: usize,
    /// Maximum bytes of entries that RocksDB collects in memory before it writes a table file.
    pub memtable_bytes: usize,
    /// Approximate maximum bytes of all write-ahead files. A restart reads all of them.
    pub wal_bytes_max: u64,
    /// Maximum bytes of table blocks that are cached in memory. A small cache suffices: older entries are read in long
    /// runs, which caching does not help.
    pub block_cache_bytes: usize,
    /// Maximum number of table files that are kept open.
    pub open_files_max: i32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            tail_cache_bytes: 2 << 20,
            memtable_bytes: 4 << 20,
            wal_bytes_max: 16 << 20,
            block_cache_bytes: 2 << 20,
            open_files_max: 128,
        }
    }
}

/// Whether RocksDB merges tables, which it calls compaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TableMerging {
    Automatic,
    /// For a database with a damaged table. RocksDB then does not slow down writes, however many tables there are.
    Never,
}

/// Maximum number of memtables with entries: one that is being filled, and others that wait to be written.
const MEMTABLES_MAX: i32 = 3;
/// Size of the memtable of the column family `state`, which contains mostly repeated hard states.
const STATE_MEMTABLE_BYTES: usize = 4 << 20;
const BLOCK_BYTES: usize = 32 << 10;
const INFO_LOG_BYTES: usize = 1 << 20;

/// The settings of the whole database.
pub(super) fn database(options: &Options) -> rocksdb::Options {
    let mut settings = rocksdb::Options::default();
    settings.create_if_missing(true);
    settings.create_missing_column_families(true);
    // Without this, RocksDB would continue after a failed write or sync of a table.
    settings.set_paranoid_checks(true);
    // This mode refuses a damaged record instead of ending the log there; `wal.rs` decides the cases that it gets
    // wrong. It rules out recycled files, whose old contents could look like a torn end.
    settings.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    settings.set_recycle_log_file_num(0);
    // A closed write-ahead file that is missing or shorter at a restart is also damage.
    settings.set_track_and_verify_wals_in_manifest(true);
    // fdatasync, not fsync: it persists the file's length, and timestamps do not matter.
    settings.set_use_fsync(false);
    settings.set_max_total_wal_size(options.wal_bytes_max);
    settings.set_max_open_files(options.open_files_max);
    // With one writer, there is nothing to group or to insert concurrently.
    settings.set_allow_concurrent_memtable_write(false);
    settings.set_enable_write_thread_adaptive_yield(false);
    // Run one flush and one compaction at a time. The entries of one group arrive sorted, so compaction mostly renames
    // files. Only tables with entries of several groups overlap, and are merged.
    settings.set_max_background_jobs(2);
    // Sync background writes in small steps, so that an fsync of the write-ahead file does not wait for them.
    settings.set_bytes_per_sync(512 << 10);
    // Write no periodic statistics, so that an idle host writes nothing.
    settings.set_stats_dump_period_sec(0);
    settings.set_stats_persist_period_sec(0);
    settings.set_skip_stats_update_on_db_open(true);
    settings.set_log_level(LogLevel::Warn);
    settings.set_keep_log_file_num(2);
    settings.set_max_log_file_size(INFO_LOG_BYTES);
    settings
}

/// The settings of the column family with entries.
pub(super) fn entries(options: &Options, cache: &Cache, merges: TableMerging) -> rocksdb::Options {
    let mut settings = common_family_settings(cache, merges);
    settings.set_write_buffer_size(options.memtable_bytes);
    settings.set_max_write_buffer_number(MEMTABLES_MAX);
    settings
}

/// The settings of the column family `state`.
pub(super) fn state(cache: &Cache, merges: TableMerging) -> rocksdb::Options {
    let mut settings = common_family_settings(cache, merges);
    settings.set_write_buffer_size(STATE_MEMTABLE_BYTES);
    settings.set_max_write_buffer_number(2);
    settings
}

/// The block cache that both column families share.
pub(super) fn cache(options: &Options) -> Cache {
    Cache::new_lru_cache(options.block_cache_bytes)
}

/// The settings that both column families share: blocks in the one `cache`, compression, and whether RocksDB merges
/// tables by itself.
fn common_family_settings(cache: &Cache, merges: TableMerging) -> rocksdb::Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_size(BLOCK_BYTES);
    table.set_block_cache(cache);
    let mut settings = rocksdb::Options::default();
    settings.set_block_based_table_factory(&table);
    settings.set_compression_type(DBCompressionType::Lz4);
    settings.set_disable_auto_compactions(merges == TableMerging::Never);
    settings
}
