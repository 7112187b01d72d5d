package sqlite

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net/url"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/drivers/sqlite/internal/memwal"
)

// conn is a database connection that bypasses database/sql. Running a prepared statement takes one cgo call.
//
// SQLite's mutex is off (_mutex=no), so two threads must never use a conn at once. Log.token guards the writer, and the pool guards
// the readers. Every statement must stay reachable until it is closed. Otherwise its finalizer would close it from another thread.
type conn struct {
	c     *sqlite3.SQLiteConn
	stmts []*stmt
}

type connOptions struct {
	path      string
	readOnly  bool
	immutable bool
	cache     int64
	queryOnly bool
	vfs       string
	wal       *memwal.WAL // set if vfs is memwal
}

func (o connOptions) dsn() string {
	q := url.Values{
		"_mutex":        {"no"},
		"_busy_timeout": {"0"},
		"_synchronous":  {"FULL"},
	}
	if o.wal != nil {
		q.Set("_synchronous", "OFF") // the saver syncs the files, not SQLite
		q.Set(memwal.Param, o.wal.ID())
	}
	switch {
	case o.immutable:
		q.Set("mode", "ro")
		q.Set("immutable", "1")
	case o.readOnly:
		q.Set("mode", "ro")
	default:
		// o.vfs is "unix-excl" or wraps it. That VFS holds one file lock for the whole process, and keeps the WAL index in memory. So
		// there is no -shm file, locking needs no system calls, and other processes are locked out.
		q.Set("mode", "rw")
		q.Set("vfs", o.vfs)
	}
	// Escape the path, which may contain '?', '#' and '%'.
	u := url.URL{Scheme: "file", OmitHost: true, Path: o.path, RawQuery: q.Encode()}
	return u.String()
}

func connect(o connOptions) (*conn, error) {
	d := sqlite3.SQLiteDriver{}
	dc, err := d.Open(o.dsn())
	if err != nil {
		return nil, err
	}
	c := &conn{c: dc.(*sqlite3.SQLiteConn)}
	pragmas := []string{
		"PRAGMA wal_autocheckpoint=0",
		fmt.Sprintf("PRAGMA cache_size=-%d", o.cache/1024),
	}
	if o.queryOnly {
		pragmas = append(pragmas, "PRAGMA query_only=1")
	}
	for _, p := range pragmas {
		if err := c.exec(p); err != nil {
			return nil, errors.Join(err, c.close())
		}
	}
	return c, nil
}

// exec runs statements. Do not use it on hot paths.
func (c *conn) exec(sql string, args ...driver.Value) error {
	_, err := c.c.Exec(sql, args)
	return err
}

// each is like stmt.query, for a statement that is not prepared.
func (c *conn) each(sql string, columns int, fn func(row []driver.Value) error, args ...driver.Value) error {
	s, err := c.prepareOnce(sql, columns)
	if err != nil {
		return err
	}
	return errors.Join(s.query(fn, args...), s.s.Close())
}

// get returns the first row of a query, or io.EOF. Do not use this method on hot paths.
func (c *conn) get(sql string, columns int) ([]driver.Value, error) {
	rows, err := c.c.Query(sql, nil)
	if err != nil {
		return nil, err
	}
	row := make([]driver.Value, columns)
	if err := rows.Next(row); err != nil {
		return nil, errors.Join(err, rows.Close())
	}
	return row, rows.Close()
}

func (c *conn) getInt(sql string) (int64, error) {
	row, err := c.get(sql, 1)
	if err != nil {
		return 0, err
	}
	n, ok := row[0].(int64)
	if !ok {
		return 0, fmt.Errorf("%s gives %T", sql, row[0])
	}
	return n, nil
}

// runAll runs a statement to completion, and discards its rows.
func (c *conn) runAll(sql string) error {
	rows, err := c.c.Query(sql, nil)
	if err != nil {
		return err
	}
	for {
		switch err := rows.Next(nil); {
		case errors.Is(err, io.EOF):
			return rows.Close()
		case err != nil:
			return errors.Join(err, rows.Close())
		}
	}
}

func (c *conn) rollback() error {
	if c.c.AutoCommit() {
		return nil
	}
	return c.exec("ROLLBACK")
}

func (c *conn) close() error {
	var errs []error
	for _, s := range c.stmts {
		errs = append(errs, s.s.Close())
	}
	c.stmts = nil
	errs = append(errs, c.c.Close())
	return errors.Join(errs...)
}

// stmt is a prepared statement with room for its parameters and one row.
type stmt struct {
	s interface {
		driver.Stmt
		driver.StmtQueryContext
	}
	args []driver.NamedValue
	row  []driver.Value
}

// prepare makes a statement that lives as long as the connection.
func (c *conn) prepare(sql string, columns int) (*stmt, error) {
	s, err := c.prepareOnce(sql, columns)
	if err != nil {
		return nil, err
	}
	c.stmts = append(c.stmts, s)
	return s, nil
}

// statement describes a statement for prepareAll, and where to store it.
type statement struct {
	to      **stmt
	columns int
	sql     string
}

// prepareAll calls prepare for each statement.
func (c *conn) prepareAll(all []statement) (err error) {
	for _, s := range all {
		if *s.to, err = c.prepare(s.sql, s.columns); err != nil {
			return err
		}
	}
	return nil
}

// prepareOnce makes a statement that the caller closes.
func (c *conn) prepareOnce(sql string, columns int) (*stmt, error) {
	ds, err := c.c.Prepare(sql)
	if err != nil {
		return nil, fmt.Errorf("prepare %.40q: %w", sql, err)
	}
	s := &stmt{s: ds.(*sqlite3.SQLiteStmt), args: make([]driver.NamedValue, ds.NumInput()), row: make([]driver.Value, columns)}
	for i := range s.args {
		s.args[i].Ordinal = i + 1
	}
	return s, nil
}

// run executes a statement that returns no rows. One cgo call copies the parameters, binds them and runs the statement.
// The caller may set s.args itself instead of passing args.
func (s *stmt) run(args ...driver.Value) error {
	rows, err := s.start(args)
	if err != nil {
		return err
	}
	return rows.Close()
}

// query passes each row to fn, which may return errStop. The row slice is reused, but fn may keep the byte slices in it.
func (s *stmt) query(fn func(row []driver.Value) error, args ...driver.Value) error {
	rows, err := s.start(args)
	if err != nil {
		return err
	}
	for {
		err := rows.Next(s.row)
		if err == nil {
			err = fn(s.row)
		}
		switch {
		case err == nil:
		case errors.Is(err, io.EOF), errors.Is(err, errStop):
			return rows.Close()
		default:
			return errors.Join(err, rows.Close())
		}
	}
}

// queryRow reads the first row into s.row, and reports whether there was a row.
func (s *stmt) queryRow(args ...driver.Value) (ok bool, err error) {
	rows, err := s.start(args)
	if err != nil {
		return false, err
	}
	err = rows.Next(s.row)
	if errors.Is(err, io.EOF) {
		return false, rows.Close()
	}
	return err == nil, errors.Join(err, rows.Close())
}

func (s *stmt) start(args []driver.Value) (driver.Rows, error) {
	for i, a := range args {
		s.args[i].Value = a
	}
	// Use context.Background: a cancellable context would cost a goroutine per statement, and could interrupt a COMMIT. Statements are
	// short, and callers check their context between statements.
	rows, err := s.s.QueryContext(context.Background(), s.args)
	// Drop the references to the caller's bytes.
	for i := range s.args {
		s.args[i].Value = nil
	}
	return rows, err
}

// A callback returns errStop to end a query early, without an error.
var errStop = errors.New("stop")

func asInt(v driver.Value) int64 {
	n, _ := v.(int64)
	return n
}
