package script

import (
	"bytes"
	"context"
	"embed"
	"fmt"
	"path"
	"strings"
	"testing"
)

//go:embed testdata/*.txt testdata/alone/*.txt
var corpus embed.FS

// Script is one file of the corpus.
type Script struct {
	// Name is the file's name.
	Name string
	// Flags are the flags that the server needs in addition to its addresses.
	Flags []string
	// Source is the file's content.
	Source []byte
}

// Corpus returns the scripts of testdata.
func Corpus() ([]Script, error) { return scripts("testdata") }

// Alone returns the scripts that need a server with its own database.
// These scripts depend on compacted data. On a shared database, another server may remove that data.
func Alone() ([]Script, error) { return scripts("testdata/alone") }

func scripts(dir string) ([]Script, error) {
	entries, err := corpus.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("script: corpus: %w", err)
	}
	var scripts []Script
	for _, e := range entries {
		if e.IsDir() {
			continue
		}
		src, err := corpus.ReadFile(path.Join(dir, e.Name()))
		if err != nil {
			return nil, fmt.Errorf("script: corpus: %w", err)
		}
		scripts = append(scripts, Parse(e.Name(), src))
	}
	return scripts, nil
}

// Parse returns the Script for src. It takes the server's flags from the line that begins with "server".
func Parse(name string, src []byte) Script {
	s := Script{Name: name, Source: src}
	for line := range strings.Lines(string(src)) {
		if rest, ok := strings.CutPrefix(line, "server "); ok {
			for f := range strings.FieldsSeq(rest) {
				s.Flags = append(s.Flags, "--"+f)
			}
		}
	}
	return s
}

// StartFunc starts an empty server with flags, for one script. It must close the server through tb.Cleanup.
type StartFunc func(tb testing.TB, flags []string) Server

// RunCorpus plays every script of the corpus on its own server. It fails if an answer differs from real etcd's.
func RunCorpus(t *testing.T, start StartFunc) {
	scripts, err := Corpus()
	if err != nil {
		t.Fatal(err)
	}
	Run(t, start, scripts)
}

// Run plays scripts as RunCorpus does.
func Run(t *testing.T, start StartFunc, scripts []Script) { RunUpTo(t, 1, start, scripts) }

// RunUpTo is like Run, but plays a script again on a new server if an answer differs. It fails only if all plays differ.
func RunUpTo(t *testing.T, plays int, start StartFunc, scripts []Script) {
	if len(scripts) == 0 {
		t.Fatal("the corpus is empty")
	}
	for _, s := range scripts {
		t.Run(strings.TrimSuffix(s.Name, ".txt"), func(t *testing.T) {
			for play := 1; play <= plays; play++ {
				got, err := Play(t.Context(), start(t, s.Flags), s)
				if err != nil {
					t.Fatal(err)
				}
				if bytes.Equal(got, s.Source) {
					return
				}
				t.Logf("play %d of %d:\n%s", play, plays, Difference(string(s.Source), string(got)))
			}
			t.Fail()
		})
	}
}

// Play plays a script on server. It returns the script's text, with the recorded answers replaced by the server's answers.
func Play(ctx context.Context, server Server, s Script) ([]byte, error) {
	p, err := Open(ctx, server)
	if err != nil {
		return nil, err
	}
	defer p.Close()
	var out strings.Builder
	for _, b := range blocks(s.Source) {
		if b.command == "" {
			out.WriteString(b.comment)
			continue
		}
		answer, err := p.Do(ctx, b.command)
		if err != nil {
			return nil, fmt.Errorf("%s: %s: %w", s.Name, b.command, err)
		}
		fmt.Fprintf(&out, "%s%s\n----\n%s\n", b.comment, b.command, answer)
	}
	return []byte(strings.TrimRight(out.String(), "\n") + "\n"), nil
}

// block is a command with the comment above it, or a comment alone.
type block struct{ comment, command string }

func blocks(src []byte) []block {
	var all []block
	var comment, command []string
	inAnswer := false
	flush := func(c []string, cmd string) {
		text := ""
		if len(c) > 0 {
			text = strings.Join(c, "\n") + "\n"
		}
		all = append(all, block{text, cmd})
	}
	for line := range strings.SplitSeq(strings.TrimRight(string(src), "\n"), "\n") {
		switch {
		case inAnswer:
			inAnswer = line != ""
		case line == "----":
			flush(comment, strings.Join(command, "\n"))
			comment, command, inAnswer = nil, nil, true
		case len(command) == 0 && (line == "" || strings.HasPrefix(line, "#") || strings.HasPrefix(line, "server ")):
			comment = append(comment, line)
		case line == "" && len(command) > 0: // a command without an answer yet
			flush(comment, strings.Join(command, "\n"))
			comment, command = nil, nil
		default:
			command = append(command, line)
		}
	}
	if len(command) > 0 || len(comment) > 0 {
		flush(comment, strings.Join(command, "\n"))
	}
	return all
}

// Difference compares the text of two played scripts and returns the commands whose answers differ.
func Difference(want, got string) string {
	var out strings.Builder
	w, g := answers(want), answers(got)
	for i := range max(len(w), len(g)) {
		var a, b string
		if i < len(w) {
			a = w[i]
		}
		if i < len(g) {
			b = g[i]
		}
		if a != b {
			fmt.Fprintf(&out, "etcd:\n%s\nthis server:\n%s\n\n", a, b)
		}
	}
	return out.String()
}

// answers cuts a played script into its commands with their answers.
func answers(src string) []string { return strings.Split(strings.TrimRight(src, "\n"), "\n\n") }
