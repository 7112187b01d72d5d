package disk

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/standin"
)

// Of several renames to one path exactly one succeeds, even without hard links.
func TestRenameNoReplaceRace(t *testing.T) {
	dir := t.TempDir()
	var wins [300]atomic.Int32
	var racers sync.WaitGroup
	for racer := range 4 {
		racers.Go(func() {
			t.Run("racer", func(t *testing.T) {
				standin.NoHardLinks(t, syscall.EPERM)
				work := filepath.Join(dir, "work"+strconv.Itoa(racer))
				for i := range wins {
					err := errors.Join(os.WriteFile(work, nil, 0o600), RenameNoReplace(work, filepath.Join(dir, strconv.Itoa(i))))
					if err == nil {
						wins[i].Add(1)
					} else if !errors.Is(err, fs.ErrExist) {
						t.Fatalf("got %v, want ErrExist", err)
					}
				}
			})
		})
	}
	racers.Wait()
	for i := range wins {
		if n := wins[i].Load(); n != 1 {
			t.Errorf("%d renames to file %d succeeded", n, i)
		}
	}
	if left, err := filepath.Glob(filepath.Join(dir, "*.*")); err != nil || len(left) > 0 {
		t.Errorf("files were left: %v, error %v", left, err)
	}
}
