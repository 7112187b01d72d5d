package crash

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// refused launches the server, checks that it refuses to start, and returns its log output.
func refused(t *testing.T, srv *server) string {
	t.Helper()
	if err := srv.Launch(); err != nil {
		t.Fatal(err)
	}
	await.Value(t, "the server's exit", srv.Exited())
	if srv.ExitCode() <= 0 {
		t.Fatalf("%v, want an exit code that reports a failure", srv.Err())
	}
	if strings.Contains(srv.Output(), launch.ReadyLine) {
		t.Fatal("the server was ready")
	}
	b, err := os.ReadFile(srv.Log)
	if err != nil {
		t.Fatal(err)
	}
	if bytes.Contains(b, []byte("goroutine ")) {
		t.Fatal("the server panicked")
	}
	return string(b)
}

// TestSecondProcess checks that a server refuses a data directory that is in use.
func TestSecondProcess(t *testing.T) {
	dir := t.TempDir()
	first, second := newServer(t, dir), newServer(t, dir)
	if err := first.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	client, err := newClient(first.Endpoint)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	put := func() {
		t.Helper()
		if _, err := client.Put(t.Context(), "a", "1"); err != nil {
			t.Fatal(err)
		}
	}
	put()
	output := refused(t, second)
	for _, want := range []string{"stop the server that uses", filepath.Join("data", "member")} {
		if !strings.Contains(output, want) {
			t.Errorf("the second server does not say %q", want)
		}
	}
	put() // the first server still works
	if err := first.Kill(); err != nil {
		t.Fatal(err)
	}
	if err := second.Start(t.Context()); err != nil {
		t.Fatalf("with the first one gone: %v", err)
	}
}

// TestForeignFiles puts unusable files in the data directory. The server must explain its refusal and not change the files.
func TestForeignFiles(t *testing.T) {
	const database = "member/keelson.db"
	otherSQLite := make([]byte, 8192)
	copy(otherSQLite, "SQLite format 3\x00\x10\x00\x01\x01\x00\x40\x20\x20")
	for _, c := range []struct {
		name, path string
		content    []byte
		want       string
	}{
		{"text", database, []byte(strings.Repeat("no database\n", 1000)), "not an SQLite database"},
		{"empty", database, nil, "is empty"},
		{"cut off", database, []byte("SQLite format 3\x00"), "Nothing was changed"},
		{"another SQLite database", database, otherSQLite, "Nothing was changed"},
		{"etcd's database", "member/snap/db", []byte("bolt"), "convert etcd's data"},
		{"etcd's log", "member/wal/0.wal", []byte("wal"), "choose another --data-dir"},
		{"a file for a directory", "member", []byte("x"), "member"},
	} {
		t.Run(c.name, func(t *testing.T) {
			srv := newServer(t, t.TempDir())
			path := filepath.Join(srv.DataDir, c.path)
			if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, c.content, 0o600); err != nil {
				t.Fatal(err)
			}
			if output := refused(t, srv); !strings.Contains(output, c.want) || !strings.Contains(output, srv.DataDir) {
				t.Errorf("the server does not say %q about %s; it says:\n%s", c.want, srv.DataDir, output)
			}
			if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, c.content) {
				t.Errorf("%s was changed (%v)", c.path, err)
			}
		})
	}
}
