package takeover

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// noteAsRelease does what a start or a stop of release 0.5 does.
func noteAsRelease(t *testing.T, d kinetest.Database, serial int64, serving bool) {
	d.Query(t, "CREATE TABLE IF NOT EXISTS keelson_note_v1 (serial INTEGER NOT NULL)")
	d.Query(t, fmt.Sprintf("INSERT INTO keelson_note_v1 VALUES (%d)", serial))
	dir := d.File + Suffix
	assert.OK(t, datadir.Remove(datadir.KineRecord.In(dir)))
	assert.OK(t, datadir.WriteFile(datadir.KineAnchor.In(dir), nil))
	file, err := readNoted(d.File)
	assert.OK(t, err)
	data, err := json.Marshal(note{Serial: serial, Serving: serving, File: file, Anchor: dirFingerprint(dir)})
	assert.OK(t, err)
	assert.OK(t, datadir.WriteFile(datadir.KineNote.In(dir), data))
}

func TestCopyOfEarlierReleasePutBack(t *testing.T) {
	// The copies are made while the server runs. The results say whether a start is refused.
	for script, want := range map[string]struct{ stopped, killed bool }{
		"cp by-sqlite db/state.db":                      {true, true},
		"mv whole/state.db db":                          {true, true},
		"cp whole/state.db db":                          {true, false},
		"cp before-the-start db/state.db":               {true, true},
		"rm db/state.db":                                {true, true},
		"touch -d tomorrow db/state.db":                 {},
		"chmod -R go-rwx db":                            {},
		"rm -r db; cp -a whole db":                      {},
		"cp -a whole/. db":                              {},
		": >db/state.db":                                {},
		"echo >db/state.db.keelson/member/kine-note-v1": {},
	} {
		for killed, refused := range map[bool]bool{false: want.stopped, true: want.killed} {
			t.Run(fmt.Sprint(script, " ", killed), func(t *testing.T) {
				t.Parallel()
				dir := shortdir.New(t)
				shell(t, dir, "mkdir db")
				d := takenOver(t, kinetest.Database{File: dir + "/db/state.db"})
				shell(t, dir, "cp db/state.db before-the-start")
				noteAsRelease(t, d, 1, true)
				d.Query(t, "VACUUM INTO '"+dir+"/by-sqlite'")
				shell(t, dir, "cp -a db whole")
				if !killed {
					noteAsRelease(t, d, 2, false)
				}
				shell(t, dir, script)
				if refused {
					_, err := tryServe(t, options(d))
					assert.Fails(t, err, "keelson kine accept")
					assert.OK(t, Accept(t.Context(), options(d)))
				}
				serve(t, d).put("/new").stop()
				assert.Equal(t, d.Query(t, "SELECT name FROM kine WHERE id > 1 AND deleted = 0"), "/1|/2|/3|/new")

				shell(t, dir, "cp by-sqlite db/state.db")
				_, err := tryServe(t, options(d))
				assert.Fails(t, err, "restores nothing")
			})
		}
	}
}
