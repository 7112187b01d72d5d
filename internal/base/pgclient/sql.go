package pgclient

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/jackc/pgx/v5/pgconn"
)

// OpenDB returns a sql.DB that supports only booleans, integers, text and bytes. The DB prepares no named statements, so it works
// through a connection pooler.
func OpenDB(config *pgconn.Config) *sql.DB { return sql.OpenDB(connector{config}) }

// The types below implement the interfaces of database/sql/driver.

type connector struct{ config *pgconn.Config }

func (c connector) Driver() driver.Driver            { return c }
func (c connector) Open(string) (driver.Conn, error) { return c.Connect(context.Background()) }

func (c connector) Connect(ctx context.Context) (driver.Conn, error) {
	pg, err := pgconn.ConnectConfig(ctx, c.config)
	return conn{pg}, err
}

type conn struct{ pg *pgconn.PgConn }

func (c conn) Prepare(query string) (driver.Stmt, error) { return stmt{c.pg, query}, nil }
func (c conn) Close() error                              { return c.pg.Close(context.Background()) }
func (c conn) IsValid() bool                             { return !c.pg.IsClosed() }
func (c conn) Begin() (driver.Tx, error)                 { return nil, errors.ErrUnsupported } // database/sql calls BeginTx

func (c conn) BeginTx(ctx context.Context, o driver.TxOptions) (driver.Tx, error) {
	begin := "BEGIN"
	if level := sql.IsolationLevel(o.Isolation); level != sql.LevelDefault {
		begin += " ISOLATION LEVEL " + level.String()
	}
	if o.ReadOnly {
		begin += " READ ONLY"
	}
	return tx{ctx, c.pg}, c.pg.Exec(ctx, begin).Close()
}

type tx struct {
	ctx context.Context // stored because Commit and Rollback take no context
	pg  *pgconn.PgConn
}

func (t tx) Commit() error {
	if t.pg.TxStatus() == 'E' { // the transaction has failed; COMMIT would roll it back without an error
		return errors.Join(errors.New("a statement of the transaction has failed"), t.Rollback())
	}
	return t.end("COMMIT")
}

func (t tx) Rollback() error { return t.end("ROLLBACK") }

func (t tx) end(statement string) error {
	err := t.pg.Exec(t.ctx, statement).Close()
	if t.pg.TxStatus() != 'I' {
		_ = t.pg.Close(t.ctx) // the transaction is still open, so the connection must not be reused
	}
	return err
}

type stmt struct {
	pg    *pgconn.PgConn
	query string
}

func (stmt) Close() error                               { return nil }
func (stmt) NumInput() int                              { return -1 }
func (stmt) Exec([]driver.Value) (driver.Result, error) { return nil, errors.ErrUnsupported }
func (stmt) Query([]driver.Value) (driver.Rows, error)  { return nil, errors.ErrUnsupported }

func (s stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	tag, err := s.send(ctx, args).Close()
	return driver.RowsAffected(tag.RowsAffected()), err
}

func (s stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return rows{s.send(ctx, args)}, nil // rows.Next returns any error of the query
}

const binaryFormat = 1

func (s stmt) send(ctx context.Context, args []driver.NamedValue) *pgconn.ResultReader {
	values, formats := make([][]byte, len(args)), make([]int16, len(args))
	for i, arg := range args {
		switch v := arg.Value.(type) {
		case nil:
		case []byte:
			values[i], formats[i] = v, binaryFormat
		default:
			values[i] = fmt.Append([]byte{}, v)
		}
	}
	return s.pg.ExecParams(ctx, s.query, values, nil, formats, []int16{binaryFormat})
}

type rows struct{ reader *pgconn.ResultReader }

func (r rows) Columns() (names []string) {
	for _, f := range r.reader.FieldDescriptions() {
		names = append(names, f.Name)
	}
	return names
}

func (r rows) Close() error {
	_, err := r.reader.Close()
	return err
}

// The OIDs of Postgres types, from pg_type.
const (
	oidBool    = 16
	oidBytea   = 17
	oidName    = 19
	oidInt8    = 20
	oidInt2    = 21
	oidInt4    = 23
	oidText    = 25
	oidVarchar = 1043
)

func (r rows) Next(dest []driver.Value) error {
	if !r.reader.NextRow() {
		if err := r.Close(); err != nil {
			return err
		}
		return io.EOF
	}
	for i, b := range r.reader.Values() {
		field := &r.reader.FieldDescriptions()[i]
		switch oid := field.DataTypeOID; {
		case b == nil:
			dest[i] = nil
		case oid == oidBytea, oid == oidName, oid == oidText, oid == oidVarchar:
			dest[i] = b
		case oid == oidBool && len(b) == 1:
			dest[i] = b[0] != 0
		case oid == oidInt2 && len(b) == 2:
			dest[i] = int64(int16(binary.BigEndian.Uint16(b)))
		case oid == oidInt4 && len(b) == 4:
			dest[i] = int64(int32(binary.BigEndian.Uint32(b)))
		case oid == oidInt8 && len(b) == 8:
			dest[i] = int64(binary.BigEndian.Uint64(b))
		default:
			return fmt.Errorf("the column %s has the unexpected type %d", field.Name, oid)
		}
	}
	return nil
}
