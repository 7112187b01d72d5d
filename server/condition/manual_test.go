package condition

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

var write = flag.Bool("write", false, "write the tables of docs/every-day/status.md")

func TestManualHasEachCondition(t *testing.T) {
	const path, begin = "../../docs/every-day/status.md", "<!-- \"make docs\" writes the rest of this page. -->\n"
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	head, _, _ := strings.Cut(string(page), begin)
	want := head + begin
	for _, severity := range Severities {
		want += "\n### Severity: " + string(severity) + "\n\n| Condition | Meaning |\n|---|---|\n"
		for _, name := range namesOf(severity) {
			k, cell := Name(name).Kind(), "`"+name+"`"
			if k.Page != "" {
				cell = fmt.Sprintf("[%s](..%s)", cell, strings.TrimPrefix(k.Page, "docs"))
			}
			want += fmt.Sprintf("| %s | %s |\n", cell, k.Meaning)
		}
	}
	if *write {
		err = os.WriteFile(path, []byte(want), 0o644)
	} else if string(page) != want {
		err = errors.New("docs/every-day/status.md is out of date: run make docs")
	}
	if err != nil {
		t.Error(err)
	}
}

func namesOf(severity Severity) (names []string) {
	for _, k := range Kinds {
		if k.Severity == severity {
			names = append(names, string(k.Name))
		}
	}
	return names
}

func TestAlertsHaveTheSeverities(t *testing.T) {
	rules, err := os.ReadFile("../../deploy/prometheus/rules.yaml")
	if err != nil {
		t.Fatal(err)
	}
	warnings := strings.Join(namesOf(Warning), "|")
	for _, want := range []string{`name=~"` + warnings + `"`, `name!~"` + warnings + "|" + strings.Join(namesOf(Advice), "|") + `"`} {
		if !strings.Contains(string(rules), want) {
			t.Errorf("the alerts lack %s", want)
		}
	}
}

// A condition without a sure way has only these two.
func TestEachConditionSaysWhatToFindOut(t *testing.T) {
	for _, k := range Kinds {
		file, _, _ := strings.Cut(k.Page, "#")
		if info, err := os.Stat("../../" + file); err != nil || info.IsDir() || k.FindOut == "" {
			t.Errorf("%s has the page %q, and says to find out %q: %v", k.Name, k.Page, k.FindOut, err)
		}
	}
}
