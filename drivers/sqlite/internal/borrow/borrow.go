// Package borrow reads blobs in place, from SQLite's own memory. go-sqlite3 would copy each blob into a new allocation. For large
// lists, that copy and the garbage collections cost more than SQLite's work.
package borrow

/*
// These are from sqlite3.h. go-sqlite3 provides the library. The symbols are weak, as in package memwal.
#define WEAK __attribute__((weak))
extern int sqlite3_reset(void *) WEAK;
extern int sqlite3_bind_int64(void *, int, long long) WEAK;
extern int sqlite3_step(void *) WEAK;
extern int sqlite3_column_count(void *) WEAK;
extern void *sqlite3_column_value(void *, int) WEAK;
extern int sqlite3_value_type(void *) WEAK;
extern int sqlite3_value_bytes(void *) WEAK;
extern long long sqlite3_value_int64(void *) WEAK;
extern const void *sqlite3_value_blob(void *) WEAK;
enum { SQLITE_INTEGER = 1, SQLITE_BLOB = 4, SQLITE_ROW = 100 };

typedef struct {
	long long numbers[2];
	const void *data[3];
	int bytes[3], ok;
} row;

// step reads the next row, which must have some integers and then only blobs. The connection has no mutex, so its values need no protection.
static row step(void *stmt, int numbers) {
	row r = {0};
	int blobs = sqlite3_column_count(stmt) - numbers;
	if (blobs > 3 || sqlite3_step(stmt) != SQLITE_ROW) return r;
	for (int i = 0; i < numbers; i++) {
		void *v = sqlite3_column_value(stmt, i);
		if (sqlite3_value_type(v) != SQLITE_INTEGER) return r;
		r.numbers[i] = sqlite3_value_int64(v);
	}
	for (int i = 0; i < blobs; i++) {
		void *v = sqlite3_column_value(stmt, numbers + i);
		if (sqlite3_value_type(v) != SQLITE_BLOB) return r;
		r.data[i] = sqlite3_value_blob(v);
		r.bytes[i] = sqlite3_value_bytes(v);
		if (!r.data[i] && r.bytes[i]) return r;
	}
	r.ok = 1;
	return r;
}

static row look_up(void *stmt, long long key) {
	sqlite3_reset(stmt);
	return sqlite3_bind_int64(stmt, 1, key) ? (row){0} : step(stmt, 0);
}

static row first_in(void *stmt, long long from, long long to) {
	return sqlite3_bind_int64(stmt, 1, from) || sqlite3_bind_int64(stmt, 2, to) ? (row){0} : step(stmt, 2);
}

static void release(void *stmt) { sqlite3_reset(stmt); }
*/
import "C"

import (
	"database/sql/driver"
	"reflect"
	"unsafe"
)

// Query is a prepared statement. The rules for its connection apply to it.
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

// Row runs a query with one parameter, and returns the two blobs of the first row.
// They are valid until the next call of Row or Release. ok is false if there is no row, if
// a column is no blob, or after any error. The caller can learn more from an ordinary query.
func (q Query) Row(key int64) (first, second []byte, ok bool) {
	if q.stmt == nil {
		return nil, nil, false
	}
	b := C.look_up(q.stmt, C.longlong(key))
	if b.ok == 0 {
		return nil, nil, false
	}
	return blob(&b, 0), blob(&b, 1), true
}

func blob(r *C.row, i int) []byte { return unsafe.Slice((*byte)(r.data[i]), r.bytes[i]) }

// Columns is a row with two integers, and then up to three blobs.
type Columns struct {
	Numbers [2]int64
	Blobs   [3][]byte
}

// Each runs a query with two parameters, and calls fn for each row until fn returns false. The row is valid only during that call.
// Each stops in silence at a row with other types, and at any error. The caller can learn more from an ordinary query.
func (q Query) Each(from, to int64, fn func(*Columns) bool) {
	if q.stmt == nil {
		return
	}
	defer q.Release()
	var c Columns
	for r := C.first_in(q.stmt, C.longlong(from), C.longlong(to)); r.ok != 0; r = C.step(q.stmt, 2) {
		c.Numbers = [2]int64{int64(r.numbers[0]), int64(r.numbers[1])}
		for i := range c.Blobs {
			c.Blobs[i] = blob(&r, i)
		}
		if !fn(&c) {
			return
		}
	}
}

// Release ends the query. It must follow the last call of Row, because the query keeps a transaction open.
func (q Query) Release() {
	if q.stmt != nil {
		C.release(q.stmt)
	}
}
