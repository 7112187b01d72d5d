package condition

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

var write = flag.Bool("write", false, "write the tables of docs/conditions.md")

func TestManualHasEachCondition(t *testing.T) {
	const path, begin, end = "../../../docs/conditions.md", "<!-- \"make docs\" writes these tables. -->\n", "\n## "
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	head, rest, _ := strings.Cut(string(page), begin)
	_, tail, _ := strings.Cut(rest, end)
	want := head + begin
	for _, severity := range Severities {
		want += "\n### " + string(severity) + "\n\n| condition | what has happened | what ends it |\n|---|---|---|\n"
		for _, name := range namesOf(severity) {
			k := Name(name).Kind()
			want += fmt.Sprintf("| `%s` | %s | %s |\n", name, k.Meaning, k.Cure)
		}
	}
	want += end + tail
	if *write {
		err = os.WriteFile(path, []byte(want), 0o644)
	} else if string(page) != want {
		err = errors.New("docs/conditions.md is out of date: run make docs")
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
	rules, err := os.ReadFile("../../../deploy/prometheus/rules.yaml")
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
