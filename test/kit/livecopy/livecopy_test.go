package livecopy

import (
	"io/fs"
	"os"
	"testing"
	"testing/fstest"
)

// renaming renames b.tmp, and notes that in the file a, after a reader has read a and before it opens b.tmp.
type renaming struct{ files fstest.MapFS }

func (r renaming) Open(name string) (fs.File, error) {
	if name == "b.tmp" {
		r.files["a"] = &fstest.MapFile{Data: []byte("after")}
		r.files["b"] = r.files[name]
		delete(r.files, name)
	}
	return r.files.Open(name)
}

func TestRenameDuringCopy(t *testing.T) {
	to := t.TempDir()
	if err := CopyFS(to, renaming{fstest.MapFS{"a": {Data: []byte("before")}, "b.tmp": {Data: []byte("segment")}}}); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{"a": "after", "b": "segment"} {
		if got, err := os.ReadFile(to + "/" + name); string(got) != want {
			t.Errorf("%s has %q (%v), want %q", name, got, err, want)
		}
	}
}
