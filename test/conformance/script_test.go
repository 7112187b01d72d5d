package conformance

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/conformance/script"
)

// TestCorpusOnEtcd verifies the corpus against real etcd. With -rewrite it records etcd's answers.
func TestCorpusOnEtcd(t *testing.T) {
	if !*rewrite {
		corpus, corpusErr := script.Corpus()
		alone, aloneErr := script.Alone()
		if err := errors.Join(corpusErr, aloneErr); err != nil {
			t.Fatal(err)
		}
		// etcd has races of its own. For example, it does not fragment events that overtake the creation of their watch.
		script.RunUpTo(t, 3, starter("etcd"), append(corpus, alone...))
		return
	}
	var files []string
	for _, dir := range []string{".", "alone"} {
		found, err := filepath.Glob(filepath.Join("script/testdata", dir, "*.txt"))
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, found...)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) {
			src, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			s := script.Parse(filepath.Base(file), src)
			got, err := script.Play(t.Context(), starter("etcd")(t, s.Flags), s)
			if err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(got, src) {
				if err := os.WriteFile(file, got, 0o644); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}

// TestCorpus plays the corpus on the server under test.
func TestCorpus(t *testing.T) {
	if *datastore == "memory" {
		runUntilRestart(t)
		return
	}
	script.RunCorpus(t, starter(*server))
	if *datastore == "sqlite" {
		runAlone(t, *server)
	}
}

// runUntilRestart plays each script up to its first restart. An in-memory store would lose its data at the restart.
func runUntilRestart(t *testing.T) {
	restart := regexp.MustCompile(`\n(#.*\n)*(restart|kill)\n----`)
	for _, load := range []func() ([]script.Script, error){script.Corpus, script.Alone} {
		scripts, err := load()
		if err != nil {
			t.Fatal(err)
		}
		for i, s := range scripts {
			if at := restart.FindIndex(s.Source); at != nil {
				scripts[i].Source = s.Source[:at[0]]
			}
		}
		script.Run(t, starter(*server), scripts)
	}
}

func runAlone(t *testing.T, server string) {
	t.Helper()
	alone, err := script.Alone()
	if err != nil {
		t.Fatal(err)
	}
	script.Run(t, starter(server), alone)
}
