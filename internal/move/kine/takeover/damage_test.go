package takeover

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/status/condition"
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

func TestRetiredFileIsDamaged(t *testing.T) {
	for _, part := range []string{"first page", "format", "end", "keelson_takeover", "keelson_note_v1"} {
		t.Run(part, func(t *testing.T) {
			t.Parallel()
			d := takenOver(t, kinetest.File(t))
			store := run(t, d)
			content := damage(t, d, part)
			assert.Equal(t, run(t, d), store)
			preview := options(d)
			preview.DryRun = true
			assert.OK(t, Accept(t.Context(), preview))
			conditions, stop := serve(t, d)
			assert.Equal(t, conditions.Holds(condition.KineUnnoted), true)

			assert.OK(t, Accept(t.Context(), options(d)))
			stop()
			assert.Equal(t, conditions.Holds(condition.KineUnnoted), false)
			wantFinding(t, d, untouched)
			wantSealed(t, d, true)
			_, err := Release(t.Context(), options(d))
			assert.Fails(t, err, "keelson migrate")
			aside, _ := filepath.Glob(d.File + "-damaged-*[0-9]")
			if len(aside) != 1 {
				t.Fatalf("set aside: %q", aside)
			}
			kept, _ := os.ReadFile(aside[0])
			assert.Equal(t, bytes.Equal(kept, content), true)
		})
	}
}

// Without a store, the damaged file has the only data.
func TestDamagedFileWithoutStore(t *testing.T) {
	d := kinetest.File(t)
	d.Fill(t, 3)
	damage(t, d, "first page")
	assert.Equal(t, errors.Is(Accept(t.Context(), options(d)), kinetable.ErrDamaged), true)
	_, err := Run(t.Context(), options(d))
	assert.Equal(t, errors.Is(err, kinetable.ErrDamaged), true)
}
