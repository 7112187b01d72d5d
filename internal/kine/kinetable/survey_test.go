package kinetable_test

import (
	"database/sql"
	"fmt"
	"math"
	"testing"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

// A swollen file is read by its indexes. If one of them lacks a row, the table is scanned, and no key is lost.
func TestSwollenFile(t *testing.T) {
	slow.Test(t)
	d := kinetest.File(t)
	d.Fill(t, 3)
	change := func(statements string) {
		db, err := sql.Open("sqlite3", "file:"+d.File+"?_synchronous=OFF&_journal_mode=OFF")
		assert.OK(t, err)
		_, err = db.Exec(statements)
		assert.OK(t, err, db.Close())
	}
	// The key /1 stays, /2 is deleted at 5, and /3 is updated from 11 to 1400. Its first versions are large.
	change(`INSERT INTO kine VALUES (5, '/2', 0, 1, 3, 3, 0, '', NULL);
		WITH RECURSIVE n(id) AS (SELECT 11 UNION ALL SELECT id + 1 FROM n WHERE id < 1400)
		INSERT INTO kine SELECT id, '/3', 0, 0, 4, iif(id = 11, 4, id - 1), 0, zeroblob(iif(id < 311, 1000000, 1)), NULL FROM n`)
	read := func() string {
		table, err := kinetable.Open(t.Context(), kinetable.SQLite, d.File)
		assert.OK(t, err)
		defer table.Close()
		var old []int64
		var state kinetable.State
		var left string
		assert.OK(t, table.View(t.Context(), func(v *kinetable.View) error {
			assert.OK(t, v.Survey(t.Context(), nil))
			left, err = v.Shorten(t.Context(), math.MaxInt64)
			assert.OK(t, err)
			state = v.State()
			return v.Kept(t.Context(), func(c *kinetable.Change) error {
				if c.ID <= state.Compact {
					old = append(old, c.ID)
				}
				return nil
			})
		}))
		return fmt.Sprintf("%d rows read, %v kept: %.49s", state.Rows, old, left)
	}
	assert.Equal(t, read(), "1004 rows read, [1 2 400] kept: kine's history before revision 400 is left behind")

	const index = `PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = 'CREATE INDEX kine_name_id_index ON kine (name,id)%s' WHERE name = 'kine_name_id_index'`
	change(fmt.Sprintf(index, " WHERE id <> 6"))
	change(`INSERT INTO kine VALUES (6, '/hidden', 1, 0, 0, 0, 0, 'v', NULL)`)
	change(fmt.Sprintf(index, ""))
	assert.Equal(t, read(), "1396 rows read, [1 2 6 400] kept: kine's history before revision 400 is left behind")
}
