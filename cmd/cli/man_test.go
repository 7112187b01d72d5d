package cli

import (
	"regexp"
	"strings"
	"testing"
	"time"
)

func TestManPages(t *testing.T) {
	pages := ManPages("v1.2.3", time.Unix(0, 0))
	plain := func(name string) string { return strings.ReplaceAll(pages[name+".1"], `\-`, "-") }
	for _, c := range allCommands() {
		name := manName(c.Name)
		if !strings.Contains(plain("keelson"), "\n.B "+name+"(1)\n") {
			t.Errorf("keelson.1 does not list %s", name)
		}
		page := plain(name)
		if !strings.Contains(page, "\n.SH NAME\n"+name+" - ") {
			t.Errorf("%s.1 lacks its name", name)
		}
		var help strings.Builder
		if err := writeHelp(&help, c); err != nil {
			t.Fatal(err)
		}
		for _, flag := range regexp.MustCompile(`--[\w-]+`).FindAllString(help.String(), -1) {
			if flag != "--help" && !regexp.MustCompile(flag+`[^\w-]`).MatchString(page) {
				t.Errorf("%s.1 lacks the flag %s", name, flag)
			}
		}
	}
}

func TestManEscapes(t *testing.T) {
	var r roff
	r.text(".tar.gz --to\n'a\\n' …")
	if want := `\&.tar.gz \-\-to` + "\n" + `\(aqa\en\(aq \[u2026]` + "\n"; r.String() != want {
		t.Errorf("got %q, want %q", r.String(), want)
	}
}
