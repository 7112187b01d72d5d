package server

import (
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

func TestDatastoreRefusesOtherMembers(t *testing.T) {
	for args, want := range map[string]error{
		"--datastore=postgres://user:secret@db/keelson --name=a --initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2": errSharedDatastore,
	} {
		dir := filepath.Join(t.TempDir(), "data")
		opts, _, err := config.Load(config.Input{Args: append(strings.Fields(args), "--data-dir="+dir, "--initial-advertise-peer-urls=http://127.0.0.1:1")})
		if err != nil {
			t.Fatal(err)
		}
		_, err = Open(t.Context(), opts, Environment{Logger: slog.New(slog.DiscardHandler)})
		if !errors.Is(err, want) || !strings.Contains(err.Error(), "(b)") || strings.Contains(err.Error(), "secret") {
			t.Errorf("Open with %s: got %v, want a refusal that names member b and hides the password", args, err)
		}
		if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: the data directory was made: %v", args, err)
		}
	}
}
