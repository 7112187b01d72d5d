package load

import (
	"io/fs"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/keelson-io/keelson/test/bench/server"
)

// TestStart checks that the loads listed by Start return figures for every server. In-memory servers must leave no files, and the
// others must leave some.
func TestStart(t *testing.T) {
	bin := filepath.Dir(etcdCluster(t).Spec.Binary)
	for _, spec := range server.StartSpecs(bin) {
		for _, l := range Start(bin) {
			if l.Name == "envtest" {
				continue // it needs kube-apiserver: see test/kube/envtest
			}
			t.Run(l.Name+"/"+spec.Name, func(t *testing.T) {
				r := nullRun(t)
				r.Spec, r.Dir = spec, t.TempDir()
				figures, err := l.Do(t.Context(), r)
				if err != nil {
					t.Fatal(err)
				}
				for id, v := range figures {
					if v <= 0 {
						t.Errorf("%s = %v, want > 0", id, v)
					}
				}
				inMemory := spec.Name == server.KeelsonMemory || spec.Name == server.KineMemory
				if files := filesUnder(t, r.Dir); l.Name != "binary" && inMemory != (len(files) == 0) {
					t.Errorf("in memory: %v, but the files are %v", inMemory, files)
				}
			})
		}
	}
}

func filesUnder(t *testing.T, dir string) (files []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			files = append(files, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func TestCombine(t *testing.T) {
	runs := []Figures{{"x": 9}, {"x": 1}, {"x": 2}}
	for name, c := range map[string]struct{ got, want Figures }{
		"median":       {Load{}.Combine(runs), Figures{"x": 2}},
		"sum":          {Load{summed: true}.Combine(runs), Figures{"x": 12}},
		"a failed run": {Load{}.Combine(append(runs, nil)), nil},
	} {
		if !reflect.DeepEqual(c.got, c.want) {
			t.Errorf("%s: %v, want %v", name, c.got, c.want)
		}
	}
}
