package cli

import (
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestStoreRecover(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	flags := []string{"--backup-to=" + place, "--backup-continuous=100ms"}
	t.Run("the lost host", func(t *testing.T) {
		h := startHost(t, flags...)
		h.want(1, "has no catalog", "store recover")
		h.create("blue")
		nodetest.AwaitBackup(t, filepath.Join(place, h.create("red").Id), h.put("red", "kept"))
	})
	h := startHost(t, flags...)
	h.save("red", h.ca.Client("red"))
	h.create("blue")
	h.want(1, `has no store "rde"`, "store recover rde")
	h.want(0, "red: can be recovered from the folder red_", "store recover red --dry-run")
	h.want(1, "1 of 2 stores cannot be recovered", "store recover")
	h.wantRaised("red", "kept", 2)
	h.want(0, "red: the host has it already", "store recover red")
}
