#include "sqliteabi.h"

typedef struct memwal memwal;
typedef struct {
	long long frames, copied;
} memwal_counts;
typedef struct {
	long long at;
	int error; // an errno, or 0
} memwal_failure;

const char *memwal_register(const char *parent);
memwal *memwal_new(long long id);
void memwal_free(memwal *);
int memwal_read(memwal *, void *, int, sqlite3_int64);
long long memwal_size(memwal *);
memwal_counts memwal_frames(memwal *);
void memwal_settling(memwal *, int);
void memwal_drop_read_ahead(memwal *);
void memwal_prefetch(memwal *, int fd);
memwal_failure memwal_failed_read(long long id, int forget);
