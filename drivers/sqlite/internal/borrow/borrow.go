// Package borrow reads blobs in place, from SQLite's own memory. go-sqlite3 would copy each blob into a new allocation. For large
// lists, that copy and the garbage collections cost more than SQLite's work.
package borrow

/*
// These are from sqlite3.h. go-sqlite3 provides the library. The symbols are weak, as in package memwal.
#define WEAK __attribute__((weak))
extern int sqlite3_reset(void *) WEAK;
extern int sqlite3_bind_int64(void *, int, long long) WEAK;
extern int sqlite3_step(void *) WEAK;
extern int sqlite3_column_type(void *, int) WEAK;
extern int sqlite3_column_bytes(void *, int) WEAK;
extern const void *sqlite3_column_blob(void *, int) WEAK;
enum { SQLITE_BLOB = 4, SQLITE_ROW = 100 };

typedef struct {
	const void *data[2];
	int bytes[2], ok;
} blobs;

static blobs look_up(void *stmt, long long key) {
	blobs b = {0};
	sqlite3_reset(stmt);
	if (sqlite3_bind_int64(stmt, 1, key) || sqlite3_step(stmt) != SQLITE_ROW) return b;
	for (int i = 0; i < 2; i++) {
		if (sqlite3_column_type(stmt, i) != SQLITE_BLOB) return b;
		b.data[i] = sqlite3_column_blob(stmt, i);
		b.bytes[i] = sqlite3_column_bytes(stmt, i);
		if (!b.data[i] && b.bytes[i]) return b;
	}
	b.ok = 1;
	return b;
}

static void release(void *stmt) { sqlite3_reset(stmt); }
*/
import "C"

import (
	"database/sql/driver"
	"reflect"
	"unsafe"
)

// Query is a prepared statement with one integer parameter and two columns. The rules for its connection apply to it.
type Query struct{ stmt unsafe.Pointer }

// From takes over a statement. The caller must still close it, and must use it for nothing else.
//
// From reads a private field of go-sqlite3, whose version a program that embeds Keelson may choose. If the field has changed, the
// result finds no rows, and the caller's ordinary queries do the work.
func From(s driver.Stmt) Query {
	fields := reflect.Indirect(reflect.ValueOf(s))
	if fields.Kind() != reflect.Struct {
		return Query{}
	}
	handle := fields.FieldByName("s")
	if handle.Kind() != reflect.Pointer || handle.Type().Elem().Name() != "_Ctype_struct_sqlite3_stmt" {
		return Query{}
	}
	return Query{handle.UnsafePointer()}
}

// Row returns the two blobs of the first row. They are valid until the next call of Row or Release. ok is false if there is no row, if
// a column is no blob, or after any error. The caller can learn more from an ordinary query.
func (q Query) Row(key int64) (first, second []byte, ok bool) {
	if q.stmt == nil {
		return nil, nil, false
	}
	b := C.look_up(q.stmt, C.longlong(key))
	if b.ok == 0 {
		return nil, nil, false
	}
	return unsafe.Slice((*byte)(b.data[0]), b.bytes[0]), unsafe.Slice((*byte)(b.data[1]), b.bytes[1]), true
}

// Release ends the query. It must follow the last call of Row, because the query keeps a transaction open.
func (q Query) Release() {
	if q.stmt != nil {
		C.release(q.stmt)
	}
}
