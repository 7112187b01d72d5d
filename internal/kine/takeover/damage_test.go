package takeover

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

// damage spoils a part of kine's file, or the first page of a table. It returns the file's new content.
func damage(t *testing.T, d kinetest.Database, part string) []byte {
	const pageSize, formatAt = 4096, 47
	content, err := os.ReadFile(d.File)
	assert.OK(t, err)
	switch part {
	case "first page":
		clear(content[:pageSize])
	case "format":
		content[formatAt] = 99
	case "end":
		content = content[:2*pageSize]
	default:
		page, err := strconv.Atoi(d.Query(t, "SELECT rootpage FROM sqlite_master WHERE name = '"+part+"'"))
		assert.OK(t, err)
		clear(content[(page-1)*pageSize:][:pageSize])
	}
	assert.OK(t, os.WriteFile(d.File, content, 0o600))
	return content
}

func TestFileIsDamaged(t *testing.T) {
	for _, part := range []string{"first page", "format", "end", "keelson_file", "kine", "keelson_keys"} {
		t.Run(part, func(t *testing.T) {
			t.Parallel()
			d := takenOver(t, kinetest.File(t))
			serve(t, d).stop()
			info, err := os.Stat(d.File)
			assert.OK(t, err)
			content := damage(t, d, part)
			assert.OK(t, os.Chtimes(d.File, info.ModTime(), info.ModTime())) // a failing disk leaves the time
			preview := options(d)
			preview.DryRun = true
			assert.OK(t, Accept(t.Context(), preview))
			serve(t, d).put("/new").stop()
			assert.Equal(t, d.Query(t, "SELECT name FROM kine WHERE id > 1 AND deleted = 0"), "/1|/2|/3|/new")
			aside, _ := filepath.Glob(d.File + "-damaged-*[0-9]")
			if len(aside) != 1 {
				t.Fatalf("set aside: %q", aside)
			}
			kept, _ := os.ReadFile(aside[0])
			assert.Equal(t, bytes.Equal(kept, content), true)

			s := serve(t, d)
			found := s.CheckReplaced(t.Context())
			assert.Equal(t, len(found), 1)
			assert.Fails(t, found[0], aside[0])
			assert.OK(t, os.Rename(aside[0], d.File+damagedMark+time.Now().UTC().Add(-condition.ReplacedFor).Format(dateSuffix)))
			assert.Equal(t, len(s.CheckReplaced(t.Context())), 0)
		})
	}
}

// Without a store, the damaged file has the only data.
func TestDamagedFileWithoutStore(t *testing.T) {
	d := kinetest.File(t)
	d.Fill(t, 3)
	damage(t, d, "first page")
	assert.Fails(t, Accept(t.Context(), options(d)), "is missing")
	_, err := Run(t.Context(), options(d))
	assert.Equal(t, errors.Is(err, kinetable.ErrDamaged), true)
}
