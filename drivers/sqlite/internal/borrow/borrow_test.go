package borrow

import (
	"database/sql/driver"
	"testing"

	sqlite3 "github.com/mattn/go-sqlite3"
)

func TestOnlyKnownStatementsAreBorrowed(t *testing.T) {
	conn, err := new(sqlite3.SQLiteDriver).Open(":memory:")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	known, err := conn.Prepare("SELECT x'01', x'02' WHERE ?1")
	if err != nil {
		t.Fatal(err)
	}
	defer known.Close()
	type renamed struct{ driver.Stmt }
	type retyped struct {
		driver.Stmt
		s *int
	}
	for i, s := range []driver.Stmt{known, &renamed{known}, renamed{known}, &retyped{known, new(1)}} {
		q := From(s)
		if _, _, ok := q.Row(1); ok != (i == 0) {
			t.Errorf("%T: a row was found: %t", s, ok)
		}
		q.Release()
	}
}
