package cli

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

var write = flag.Bool("write", false, "write the index in docs/reference/commands.md")

// TestCommandsPage checks that the index has the commands of the table. "make docs" writes it.
func TestCommandsPage(t *testing.T) {
	const path, begin = "../../docs/reference/commands.md", "<!-- \"make docs\" writes the rest of this page. -->\n"
	page := string(contents(t, path))
	head, _, _ := strings.Cut(page, begin)
	want := head + begin
	for _, g := range table() {
		want += "\n### " + g.title + "\n\n| Command | What it does |\n|---|---|\n"
		for _, c := range g.commands {
			want += fmt.Sprintf("| `%s` | %s |\n", c.Name, c.Summary)
		}
	}
	if *write {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if page != want {
		t.Errorf("%s is out of date: run make docs", path)
	}
}
