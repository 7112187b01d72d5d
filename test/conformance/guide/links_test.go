package guide

import (
	"cmp"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const root = "../../.."

var (
	code        = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	link        = regexp.MustCompile(`\]\(([^):#]*)(?:#([^)]*))?\)`) // relative links only: a URL has a colon
	mention     = regexp.MustCompile(`(?:"([^"\n\\]+)\\?" in )?\b(docs/[\w/-]+\.md)(?:#([\w-]+))?`)
	image       = regexp.MustCompile(`<img src="([^":]+)"`)
	headingLine = regexp.MustCompile(`(?m)^#+ (.*)$`)
	punctuation = regexp.MustCompile(`[^a-z0-9 _-]`)
)

// mayMention has the extensions of the files that may name a page. Scripts and the Makefile have none.
var mayMention = []string{"", ".conf", ".env", ".go", ".json", ".mk", ".proto", ".service", ".sh", ".tpl", ".txt", ".yaml"}

// TestLinks checks the links of all Markdown files. It also checks the pages and sections that messages, comments and manifests name.
func TestLinks(t *testing.T) {
	var links, mentions int
	err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		switch name := entry.Name(); {
		case entry.IsDir() && path != root && (strings.HasPrefix(name, ".") && name != ".ci" || name == "node_modules" || name == "testdata"):
			return fs.SkipDir
		case filepath.Ext(name) == ".md":
			for _, m := range link.FindAllStringSubmatch(prose(t, path), -1) {
				target := path
				if m[1] != "" {
					target = filepath.Join(filepath.Dir(path), m[1])
				}
				checkTarget(t, path, target, m[2])
				links++
			}
			for _, m := range image.FindAllStringSubmatch(prose(t, path), -1) {
				checkTarget(t, path, filepath.Join(filepath.Dir(path), m[1]), "")
			}
		case entry.Type().IsRegular() && slices.Contains(mayMention, filepath.Ext(name)):
			text := read(t, path)
			if strings.Contains(text, "\x00") { // a stray program
				return nil
			}
			for _, m := range mention.FindAllStringSubmatch(text, -1) {
				checkTarget(t, path, filepath.Join(root, m[2]), cmp.Or(m[3], anchor(m[1])))
				mentions++
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if links < 100 || mentions < 10 {
		t.Errorf("only %d links and %d mentions were found", links, mentions)
	}
}

// TestContents checks that the manual's first page leads to every other.
func TestContents(t *testing.T) {
	contents := read(t, root+"/docs/README.md")
	for _, path := range pages(t) {
		if name := strings.TrimPrefix(path, root+"/docs/"); name != "README.md" && !strings.Contains(contents, "]("+name+")") {
			t.Errorf("docs/README.md has no link to %s", name)
		}
	}
}

// TestOneWayToFormACluster checks that the manual recommends keelson init, and has the other ways on one page.
func TestOneWayToFormACluster(t *testing.T) {
	otherWay := regexp.MustCompile(`(?i)--peers\b|_PEERS\b|initial[-_]cluster`)
	for _, path := range append(pages(t), root+"/README.md") {
		if found := otherWay.FindString(read(t, path)); found != "" && filepath.Base(path) != "by-hand.md" {
			t.Errorf("%s names %s: link to by-hand.md instead", path, found)
		}
	}
}

// pages returns the paths of all pages of the manual.
func pages(t *testing.T) (all []string) {
	t.Helper()
	for _, pattern := range []string{"/docs/*.md", "/docs/*/*.md"} {
		found, err := filepath.Glob(root + pattern)
		if err != nil || len(found) == 0 {
			t.Fatalf("%s: %d pages, error %v", pattern, len(found), err)
		}
		all = append(all, found...)
	}
	return all
}

// checkTarget checks that the file target exists. If section is not empty, the file must have a heading with that anchor.
func checkTarget(t *testing.T, from, target, section string) {
	t.Helper()
	if _, err := os.Stat(target); err != nil {
		t.Errorf("%s: %v", from, err)
		return
	}
	matches := func(m []string) bool { return anchor(m[1]) == section }
	if section != "" && !slices.ContainsFunc(headingLine.FindAllStringSubmatch(prose(t, target), -1), matches) {
		t.Errorf("%s: %s has no section %s", from, target, section)
	}
}

// anchor returns the anchor that GitHub gives a heading.
func anchor(heading string) string {
	return strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(heading), ""), " ", "-")
}

// prose returns a Markdown file without its code blocks.
func prose(t *testing.T, path string) string {
	t.Helper()
	return code.ReplaceAllString(read(t, path), "")
}

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
