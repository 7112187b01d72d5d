package storage

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/launch"
)

// Binary returns the path of the server under test.
func Binary() (string, error) { return launch.Find(cmp.Or(os.Getenv("STORAGE_SERVER"), "keelson")) }

// Start is launch.Start with the defaults of this package.
func Start(ctx context.Context, o launch.Options) (*launch.Server, error) {
	if err := setDefaults(ctx, &o); err != nil {
		return nil, err
	}
	return launch.Start(ctx, o)
}

// Starting is the line that Run logs. It shows which of upstream's tests use a server.
const Starting = "starting the server under test"

// Run is launch.Run with the defaults of this package.
func Run(tb testing.TB, o launch.Options) *launch.Server {
	tb.Helper()
	tb.Log(Starting)
	if o.Dir == "" {
		o.Dir = tb.TempDir()
	}
	if err := setDefaults(tb.Context(), &o); err != nil {
		tb.Fatal(err)
	}
	return launch.Run(tb, o)
}

// setDefaults takes the binary and the datastore from the environment. It names the files after the server, because a whole control
// plane shares o.Dir.
func setDefaults(ctx context.Context, o *launch.Options) (err error) {
	if o.Binary == "" {
		if o.Binary, err = Binary(); err != nil {
			return err
		}
	}
	stem := filepath.Join(o.Dir, filepath.Base(o.Binary))
	if o.Name != "" && o.Name != "default" {
		stem += "-" + o.Name
	}
	o.DataDir = stem + ".data"
	o.Log = cmp.Or(o.Log, stem+".log")
	o.Child.OwnGroup = true
	if o.Syntax != launch.Etcd || slices.ContainsFunc(o.Flags, isDatastoreFlag) {
		return nil
	}
	datastore, err := fromEnvironment(ctx)
	o.Flags = append(datastore.Flags(), o.Flags...)
	return err
}

// Lose simulates the loss of a stopped server's data. It deletes the data directory. If the server keeps its data in a datastore, Lose
// switches the server to the given empty datastore instead.
func Lose(s *launch.Server, another Datastore) error {
	if !slices.ContainsFunc(s.Flags, isDatastoreFlag) {
		return os.RemoveAll(s.DataDir)
	}
	s.Flags = append(slices.DeleteFunc(s.Flags, isDatastoreFlag), another.Flags()...)
	return nil
}

func isDatastoreFlag(flag string) bool {
	return strings.HasPrefix(flag, "--datastore=") || strings.HasPrefix(flag, "--datastore-name=")
}
