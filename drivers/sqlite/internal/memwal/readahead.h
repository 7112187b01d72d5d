// Read-ahead for one connection. Pages are small, so a system call costs more than copying a page. The kernel's own read-ahead is not
// enough, because vacuuming walks backwards through two parts of the file.
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>

#include "sqliteabi.h"

_Static_assert(sizeof(off_t) == 8, "a database may be larger than 2 GiB");

enum {
	WINDOW = 32 << 10,
	WINDOWS = 8,
	MISSES = 4, // a window is loaded after this many reads in it
	STRIDE = 32, // the number of windows per prefetch hint to the kernel
};

// A window is a part of the file that was read from recently.
typedef struct {
	sqlite3_int64 number; // the window's index in the file, counted from 1; 0 if the window is unused
	int misses, loaded;
	int served; // the bytes that were read from this window
	char *bytes;
} window;

typedef struct {
	window windows[WINDOWS];
	int oldest;
	int fd; // the database's descriptor for prefetch hints, or -1
} reader;

static window *reader_find(reader *r, sqlite3_int64 number) {
	for (int i = 0; i < WINDOWS; i++)
		if (r->windows[i].number == number) return &r->windows[i];
	return NULL;
}

// reader_forget drops all windows. It must be called when the file changes or is closed.
static void reader_forget(reader *r) {
	for (int i = 0; i < WINDOWS; i++) {
		free(r->windows[i].bytes);
		r->windows[i] = (window){0};
	}
}

// reader_enter reuses the oldest window for another part of the file. After reads in three adjacent windows, it asks the kernel to
// prefetch around them.
static window *reader_enter(reader *r, sqlite3_int64 number) {
#ifdef POSIX_FADV_WILLNEED
	for (int step = -1; step <= 1 && number % STRIDE == 0 && number >= 2 * STRIDE; step += 2)
		if (reader_find(r, number + step) && reader_find(r, number + 2 * step))
			posix_fadvise(r->fd, (number - 2 * STRIDE) * WINDOW, 4 * STRIDE * WINDOW, POSIX_FADV_WILLNEED);
#endif
	// Load the window at once if most of the one before it was read, as in a large value or a scan.
	window *before = reader_find(r, number - 1);
	int misses = number > 1 && before && before->served > WINDOW / 2 ? MISSES : 0;
	window *w = &r->windows[r->oldest];
	r->oldest = (r->oldest + 1) % WINDOWS;
	*w = (window){.number = number, .misses = misses, .bytes = w->bytes};
	return w;
}

// reader_read implements xRead. If it cannot read the full window, as at the end of the file, it reads only the requested bytes.
static int reader_read(reader *r, sqlite3_file *f, void *p, int n, sqlite3_int64 at) {
	window *w = reader_find(r, at / WINDOW + 1);
	if (!w) w = reader_enter(r, at / WINDOW + 1);
	int offset = at % WINDOW;
	if (w->served < WINDOW) w->served += n;
	if (w->misses <= MISSES && w->misses++ == MISSES) {
		if (!w->bytes) w->bytes = malloc(WINDOW);
		w->loaded = w->bytes && f->pMethods->xRead(f, w->bytes, WINDOW, at - offset) == SQLITE_OK;
	}
	if (!w->loaded || offset + n > WINDOW) return f->pMethods->xRead(f, p, n, at);
	memcpy(p, w->bytes + offset, n);
	return SQLITE_OK;
}
