package datastore

import (
	"context"
	"log/slog"
	"os"
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

func TestReadOnlyOpenCreatesNothing(t *testing.T) {
	for _, open := range []func(context.Context, config.Options, *slog.Logger, bool) (Log, error){Open, OpenDatabase} {
		dir := t.TempDir()
		if _, err := open(t.Context(), config.Options{DataDir: dir}, slog.New(slog.DiscardHandler), true); err == nil {
			t.Error("an empty directory was opened")
		}
		if made, err := os.ReadDir(dir); err != nil || len(made) > 0 {
			t.Errorf("the directory has %v, %v", made, err)
		}
	}
}
