package sqlite

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// A start or a command may end with this error. So only a running server may add that no restart is needed.
func TestNoSpacePromisesNothing(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG} {
		if err := classify(errno); !errors.Is(err, drivers.ErrNoSpace) || strings.Contains(err.Error(), "restart") {
			t.Errorf("got %v, want ErrNoSpace without a word about restarts", err)
		}
	}
}

// Whatever the damage, each error names the file and a remedy.
func TestRefusalsNameFileAndRemedy(t *testing.T) {
	whole := []byte(readFile(t, writtenFile(t)))
	check := func(name string, damage func(path string) error) {
		path := filepath.Join(t.TempDir(), "log.db")
		if err := errors.Join(os.WriteFile(path, whole, 0o600), damage(path)); err != nil {
			t.Fatal(err)
		}
		var errs []error
		for _, readOnly := range []bool{true, false} {
			l, err := Open(t.Context(), Options{Path: path, ReadOnly: readOnly, Lazy: true})
			if errs = append(errs, err); err != nil {
				continue
			}
			errs = append(errs,
				l.Scan(t.Context(), drivers.ScanOptions{Values: true}, func([]drivers.Entry) error { return nil }),
				l.Rows(t.Context(), 0, 400, func([]Row) error { return nil }),
				l.Values(t.Context(), []int64{200}, make([][]byte, 1)))
			if !readOnly {
				errs = append(errs, l.Scrub(t.Context(), []int64{199, 201}), l.Append(t.Context(), l.Bounds().End, newBatch(1, nil)))
			}
			errs = append(errs, l.Close())
		}
		if errors.Join(errs...) == nil {
			t.Errorf("%s: no error", name)
		}
		for _, err := range errs {
			if err != nil && (!strings.Contains(err.Error(), path) || strings.Count(err.Error(), "keelson repair") != 1) {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	for name, at := range map[string]int{
		"magic": 0, "page size": 16, "WAL mode": 18, "stamp": counterAt, "page count": pagesAt, "schema format": 47, "schema version": 60,
		"application": 68, "schema": 100, "column": bytes.Index(whole, []byte("scrubbed")), "table": bytes.Index(whole, []byte("CREATE")),
		"head": 3 * 4096, "leaf": len(whole) / 2 / 4096 * 4096, "trailer": len(whole) - 5,
	} {
		check(name, func(path string) error {
			data := bytes.Clone(whole)
			data[at] ^= 0x80
			return os.WriteFile(path, data, 0o600)
		})
	}
	for _, size := range []int64{0, 50, 8192} {
		check(fmt.Sprint("cut to ", size), func(path string) error { return os.Truncate(path, size) })
	}
	for _, sql := range []string{
		"DELETE FROM head", "UPDATE head SET scrubbed = 1000", "DELETE FROM log WHERE position = 200", "PRAGMA user_version = 0",
		"DELETE FROM log WHERE position = 400", "UPDATE log SET batch = x'00' WHERE position = 200",
	} {
		check(sql, func(path string) error { runSQL(t, path, sql); return nil })
	}
}
