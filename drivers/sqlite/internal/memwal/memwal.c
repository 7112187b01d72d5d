#include "memwal.h"
#include "readahead.h"

#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

enum {
	CHUNK = 256 << 10,
	CHUNKS = 32 << 10, // 8 GiB in all
};

// A write-ahead log (WAL) in memory, stored in chunks. SQLite allows one writer at a time, and readers read only published frames. So
// the writer has allocated a chunk before any reader uses that chunk, and no lock is needed.
struct memwal {
	memwal *next;
	long long id;
	char *path; // the database's path, set at the first open
	int exists; // SQLite has created the WAL file
	int settling;
	_Atomic unsigned settled; // increases with each WAL.Settle and WAL.DropReadAhead
	int fd; // the database's descriptor, or -1
	// The first page of SQLite's index of the WAL, or NULL. All connections share that page. It is valid until "mapper" unmaps it.
	const volatile uint32_t *index;
	sqlite3_file *mapper;
	memwal_failure failed; // the last read of the database that failed
	sqlite3_int64 size;
	char *chunks[CHUNKS];
};

static memwal *all;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; // guards the list above, and the fields "next", "path" and "failed" of each WAL

memwal *memwal_new(long long id) {
	memwal *w = calloc(1, sizeof *w);
	if (!w) return NULL;
	w->id = id;
	w->fd = -1;
	pthread_mutex_lock(&lock);
	w->next = all;
	all = w;
	pthread_mutex_unlock(&lock);
	return w;
}

static int truncate_to(memwal *w, sqlite3_int64 size) {
	for (sqlite3_int64 i = (size + CHUNK - 1) / CHUNK; i < CHUNKS && w->chunks[i]; i++) {
		munmap(w->chunks[i], CHUNK);
		w->chunks[i] = NULL;
	}
	w->size = size;
	return SQLITE_OK;
}

void memwal_free(memwal *w) {
	pthread_mutex_lock(&lock);
	memwal **p = &all;
	while (*p != w) p = &(*p)->next;
	*p = w->next;
	pthread_mutex_unlock(&lock);
	truncate_to(w, 0);
	free(w->path);
	free(w);
}

long long memwal_size(memwal *w) { return w->size; }
void memwal_settling(memwal *w, int on) { w->settling = on, w->settled++; }
void memwal_drop_read_ahead(memwal *w) { w->settled++; }
void memwal_prefetch(memwal *w, int fd) { w->fd = fd; }

// memwal_failed_read takes an ID, so that it may be called after memwal_free.
memwal_failure memwal_failed_read(long long id, int forget) {
	pthread_mutex_lock(&lock);
	memwal *w = all;
	while (w && w->id != id) w = w->next;
	memwal_failure failed = w ? w->failed : (memwal_failure){0};
	if (w && forget) w->failed.error = 0;
	pthread_mutex_unlock(&lock);
	return failed;
}

// memwal_frames reads mxFrame and nBackfill from the index: https://sqlite.org/walformat.html#the_wal_index_header. All versions of
// SQLite share that format, because they may share a database.
memwal_counts memwal_frames(memwal *w) {
	enum { VERSION = 0, MX_FRAME = 16 / 4, N_BACKFILL = 96 / 4 };
	if (!w->index || w->index[VERSION] != 3007000) return (memwal_counts){-1, -1};
	return (memwal_counts){w->index[MX_FRAME], w->index[N_BACKFILL]};
}

int memwal_read(memwal *w, void *data, int size, sqlite3_int64 at) {
	char *to = data;
	while (size > 0) {
		sqlite3_int64 left = w->size - at;
		if (left <= 0) {
			memset(to, 0, size);
			return SQLITE_IOERR_SHORT_READ;
		}
		int n = CHUNK - (int)(at % CHUNK);
		if (n > size) n = size;
		if (n > left) n = (int)left;
		memcpy(to, w->chunks[at / CHUNK] + at % CHUNK, n);
		to += n, at += n, size -= n;
	}
	return SQLITE_OK;
}

static int write_to(memwal *w, const void *data, int size, sqlite3_int64 at) {
	const char *from = data;
	// SQLite may write a page first, and the 24-byte frame header in front of the page only later. Fill the gap with zeros.
	static const char zeros[64];
	while (at > w->size) {
		int rc = write_to(w, zeros, at - w->size < 64 ? (int)(at - w->size) : 64, w->size);
		if (rc) return rc;
	}
	while (size > 0) {
		sqlite3_int64 i = at / CHUNK;
		if (i >= CHUNKS) return SQLITE_FULL;
		if (!w->chunks[i]) {
			void *m = mmap(NULL, CHUNK, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
			if (m == MAP_FAILED) return SQLITE_NOMEM;
			w->chunks[i] = m;
		}
		int n = CHUNK - (int)(at % CHUNK);
		if (n > size) n = size;
		memcpy(w->chunks[i] + at % CHUNK, from, n);
		from += n, at += n, size -= n;
		if (at > w->size) w->size = at;
	}
	return SQLITE_OK;
}

// The write-ahead log as SQLite sees it.
typedef struct {
	sqlite3_file base;
	memwal *wal;
} wal_file;

#define WAL(f) (((wal_file *)(f))->wal)

static int wal_close(sqlite3_file *f) { return SQLITE_OK; }
static int wal_read(sqlite3_file *f, void *p, int n, sqlite3_int64 at) { return memwal_read(WAL(f), p, n, at); }
static int wal_write(sqlite3_file *f, const void *p, int n, sqlite3_int64 at) { return write_to(WAL(f), p, n, at); }
static int wal_truncate(sqlite3_file *f, sqlite3_int64 size) { return size < WAL(f)->size ? truncate_to(WAL(f), size) : SQLITE_OK; }
static int wal_sync(sqlite3_file *f, int flags) { return SQLITE_OK; }
static int wal_file_size(sqlite3_file *f, sqlite3_int64 *size) { return *size = WAL(f)->size, SQLITE_OK; }
static int wal_lock(sqlite3_file *f, int l) { return SQLITE_OK; }
static int wal_reserved(sqlite3_file *f, int *out) { return *out = 0, SQLITE_OK; }
static int wal_control(sqlite3_file *f, int op, void *arg) { return SQLITE_NOTFOUND; }
static int wal_sector(sqlite3_file *f) { return 512; }
static int wal_device(sqlite3_file *f) { return SQLITE_IOCAP_POWERSAFE_OVERWRITE; }

static const sqlite3_io_methods wal_methods = {
	1, wal_close, wal_read, wal_write, wal_truncate, wal_sync, wal_file_size, wal_lock, wal_lock, wal_reserved, wal_control, wal_sector, wal_device,
};

// The database file. The parent VFS's file follows this struct in memory.
typedef struct {
	sqlite3_file base;
	memwal *wal;
	reader ahead;
	unsigned settled; // the value of wal->settled at the last read
} db_file;

#define DB(f) ((sqlite3_file *)((db_file *)(f) + 1))
#define CALL(f, method, ...) (DB(f)->pMethods->method(DB(f), ##__VA_ARGS__))

// db_write refuses SQLite's writes, because they would overwrite pages that are not in the journal. During WAL.Settle, SQLite only
// repeats the writes of the save, so db_write drops them and reports success.
static int db_write(sqlite3_file *f, const void *p, int n, sqlite3_int64 at) {
	return ((db_file *)f)->wal->settling ? SQLITE_OK : SQLITE_IOERR_WRITE;
}
static int db_truncate(sqlite3_file *f, sqlite3_int64 size) {
	return ((db_file *)f)->wal->settling ? SQLITE_OK : SQLITE_IOERR_TRUNCATE;
}
static int db_sync(sqlite3_file *f, int flags) { return ((db_file *)f)->wal->settling ? SQLITE_OK : SQLITE_IOERR_FSYNC; }

// db_read reads through the read-ahead buffers. It drops them after each WAL.Settle, because the save may have changed the file.
// Until WAL.Settle runs, stale buffers do no harm: SQLite reads the changed pages from the WAL.
static int db_read(sqlite3_file *f, void *p, int n, sqlite3_int64 at) {
	db_file *d = (db_file *)f;
	unsigned settled = d->wal->settled;
	if (d->settled != settled) reader_forget(&d->ahead);
	d->settled = settled;
	int rc = reader_read(&d->ahead, DB(f), p, n, at);
	if (rc != SQLITE_OK && rc != SQLITE_IOERR_SHORT_READ) {
		memwal_failure failed = {at, errno ? errno : EIO};
		pthread_mutex_lock(&lock);
		d->wal->failed = failed;
		pthread_mutex_unlock(&lock);
	}
	return rc;
}

static int db_close(sqlite3_file *f) { return reader_forget(&((db_file *)f)->ahead), CALL(f, xClose); }
static int db_file_size(sqlite3_file *f, sqlite3_int64 *size) { return CALL(f, xFileSize, size); }
static int db_lock(sqlite3_file *f, int l) { return CALL(f, xLock, l); }
static int db_unlock(sqlite3_file *f, int l) { return CALL(f, xUnlock, l); }
static int db_reserved(sqlite3_file *f, int *out) { return CALL(f, xCheckReservedLock, out); }
static int db_control(sqlite3_file *f, int op, void *arg) { return CALL(f, xFileControl, op, arg); }
static int db_sector(sqlite3_file *f) { return CALL(f, xSectorSize); }
static int db_device(sqlite3_file *f) { return CALL(f, xDeviceCharacteristics); }
static int db_shm_lock(sqlite3_file *f, int at, int n, int flags) { return CALL(f, xShmLock, at, n, flags); }
static void db_shm_barrier(sqlite3_file *f) { CALL(f, xShmBarrier); }

static int db_shm_map(sqlite3_file *f, int page, int size, int extend, void volatile **p) {
	memwal *w = ((db_file *)f)->wal;
	int rc = CALL(f, xShmMap, page, size, extend, p);
	if (rc == SQLITE_OK && page == 0 && !w->index) w->index = *p, w->mapper = f;
	return rc;
}

static int db_shm_unmap(sqlite3_file *f, int delete) {
	memwal *w = ((db_file *)f)->wal;
	if (w->mapper == f) w->index = NULL, w->mapper = NULL;
	return CALL(f, xShmUnmap, delete);
}

static const sqlite3_io_methods db_methods = {
	2, db_close, db_read, db_write, db_truncate, db_sync, db_file_size, db_lock, db_unlock, db_reserved,
	db_control, db_sector, db_device, db_shm_map, db_shm_lock, db_shm_barrier, db_shm_unmap,
};

#define PARENT(vfs) ((sqlite3_vfs *)(vfs)->pAppData)

// find_by_path strips the suffix from a file name, and returns the WAL of the database at the remaining path, or NULL.
static memwal *find_by_path(const char *name, const char *suffix) {
	size_t n = name ? strlen(name) : 0, s = strlen(suffix);
	if (n <= s || strcmp(name + n - s, suffix)) return NULL;
	pthread_mutex_lock(&lock);
	memwal *w = all;
	while (w && !(w->path && strlen(w->path) == n - s && !memcmp(w->path, name, n - s))) w = w->next;
	pthread_mutex_unlock(&lock);
	return w;
}

// find_by_uri returns the WAL that the database's URI names.
static memwal *find_by_uri(const char *name) {
	const char *id = sqlite3_uri_parameter(name, "memwal");
	if (!id) return NULL;
	pthread_mutex_lock(&lock);
	memwal *w = all;
	while (w && w->id != atoll(id)) w = w->next;
	if (w && !w->path) w->path = strdup(name);
	pthread_mutex_unlock(&lock);
	return w && w->path ? w : NULL;
}

static int fs_open(sqlite3_vfs *vfs, const char *name, sqlite3_file *file, int flags, int *out) {
	file->pMethods = NULL;
	if (flags & SQLITE_OPEN_WAL) {
		wal_file *f = (wal_file *)file;
		f->wal = find_by_path(name, "-wal");
		if (!f->wal) return SQLITE_CANTOPEN;
		f->wal->exists = 1;
		f->base.pMethods = &wal_methods;
		if (out) *out = flags;
		return SQLITE_OK;
	}
	if (flags & SQLITE_OPEN_MAIN_JOURNAL) return SQLITE_CANTOPEN;
	if (!(flags & SQLITE_OPEN_MAIN_DB)) return PARENT(vfs)->xOpen(PARENT(vfs), name, file, flags, out);
	db_file *f = (db_file *)file;
	*f = (db_file){.wal = find_by_uri(name)};
	if (!f->wal) return SQLITE_CANTOPEN;
	f->ahead.fd = f->wal->fd;
	int rc = PARENT(vfs)->xOpen(PARENT(vfs), name, DB(f), flags, out);
	if (DB(f)->pMethods) f->base.pMethods = &db_methods;
	return rc;
}

static int fs_delete(sqlite3_vfs *vfs, const char *name, int sync) {
	memwal *w = find_by_path(name, "-wal");
	if (!w) return PARENT(vfs)->xDelete(PARENT(vfs), name, sync);
	w->exists = 0;
	return truncate_to(w, 0);
}

// fs_access hides the journal of a running save. Otherwise SQLite would roll it back while the database is in use.
static int fs_access(sqlite3_vfs *vfs, const char *name, int flags, int *out) {
	memwal *w = find_by_path(name, "-wal");
	if (w) return *out = w->exists, SQLITE_OK;
	if (find_by_path(name, "-journal")) return *out = 0, SQLITE_OK;
	return PARENT(vfs)->xAccess(PARENT(vfs), name, flags, out);
}

static int fs_pathname(sqlite3_vfs *vfs, const char *name, int n, char *out) { return PARENT(vfs)->xFullPathname(PARENT(vfs), name, n, out); }

// memwal_register registers a VFS that wraps the parent, once per parent. It returns the VFS's name, or NULL.
const char *memwal_register(const char *parent_name) {
	sqlite3_vfs *parent = sqlite3_vfs_find ? sqlite3_vfs_find(parent_name) : NULL;
	if (!parent) return NULL;
	char name[64];
	snprintf(name, sizeof name, "memwal-%s", parent_name);
	sqlite3_vfs *vfs = sqlite3_vfs_find(name);
	if (vfs) return vfs->zName;
	// These allocations are never freed.
	vfs = malloc(sizeof *vfs);
	char *kept = strdup(name);
	if (!vfs || !kept) return NULL;
	*vfs = *parent;
	vfs->zName = kept;
	vfs->pNext = NULL;
	vfs->pAppData = parent;
	vfs->szOsFile = (int)sizeof(db_file) + parent->szOsFile;
	vfs->xOpen = fs_open;
	vfs->xDelete = fs_delete;
	vfs->xAccess = fs_access;
	vfs->xFullPathname = fs_pathname;
	return sqlite3_vfs_register(vfs, 0) == SQLITE_OK ? kept : NULL;
}
