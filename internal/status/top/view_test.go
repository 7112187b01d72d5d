package top

import (
	"encoding/json"
	"errors"
	"strconv"
	"strings"
	"testing"

	"github.com/clipperhouse/displaywidth"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

func tableText(t *testing.T, r *Report) string {
	t.Helper()
	var text strings.Builder
	if err := WriteTable(&text, r, Window{}); err != nil {
		t.Fatal(err)
	}
	return text.String()
}

// screenText returns what a terminal shows.
func screenText(v *view, size Window) (text string) {
	for _, line := range v.lines(size) {
		text += beginning(line.text, size.Width) + "\n"
	}
	return text
}

func culprits() *fakeServer {
	s := healthy(1, 1)
	s.flood("team-a", "secret-maker")
	s.hot("/registry/configmaps/team-b/state", "config-looper", 150)
	return s
}

// TestFirstScreenNamesTheCulprits uses culprits that write less than each of eight other resources.
func TestFirstScreenNamesTheCulprits(t *testing.T) {
	for _, flags := range [][]string{nil, {"--endpoints=https://127.0.0.1:2379", "--cacert=/etc/kubernetes/pki/etcd/ca.crt",
		"--cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt", "--key=/etc/kubernetes/pki/etcd/healthcheck-client.key"}} {
		c := network{"s1": culprits()}.collector("s1")
		c.opts.Flags = flags
		r, err := c.Collect(t.Context(), Query{Limit: 10})
		if err != nil {
			t.Fatal(err)
		}
		var once strings.Builder
		if err := WriteTable(&once, r, Window{80, 24}); err != nil || strings.Count(once.String(), "\n") > 23 {
			t.Errorf("got error %v, or more than 23 lines:\n%s", err, &once)
		}
		for _, text := range []string{screenText(newView(r), Window{80, 24}), once.String()} {
			t.Log("\n" + text)
			wantAll(t, text, "secret-maker adds", "keelson quota set /registry/secrets/team-a/ --bytes 1.3MB",
				"config-looper rewrites /registry/configmaps/team-b/state", "changes data.n", "cert apiserver", "150 MB of 2.0 GB", "Backup: 59 min ago")
			wantAll(t, text, flags...)
		}
	}
}

func TestNamesStayText(t *testing.T) {
	for _, name := range append(oddNames, strings.Repeat("長", 100)) {
		s := healthy(1, 2)
		s.flood(name, name)
		s.hot("/registry/configmaps/"+name, name, 3000)
		s.space[""].Rows[0].Group.Prefix = []byte(name)
		s.activity.Clients[0] = &usagepb.ClientUsage{User: []byte(name), Certificate: []byte(name), Address: name, Requests: 1}
		s.overview.Servers[1].Name, s.overview.Servers[1].ClientUrls[0] = name, name
		r := s.report(t)
		encoded, err := json.Marshal(r)
		if err != nil {
			t.Fatal(err)
		}
		texts := []string{tableText(t, r), string(encoded)}
		for v := newView(r); v.tab < tabCount; v.tab++ {
			for _, line := range v.lines(Window{80, 40}) {
				if texts = append(texts, line.text); strings.Contains(line.text, "\n") || displaywidth.String(line.text) > 80 {
					t.Errorf("%q: %q is not one line of 80 cells", name, line.text)
				}
			}
		}
		for _, text := range texts {
			if !Name(" "+strings.ReplaceAll(text, "\n", "")).plain() || strings.Contains(text, "secret-") {
				t.Errorf("%q: the output is not plain, or has a value: %q", name, text)
			}
		}
		shown := Name(name).String()
		if back, err := strconv.Unquote(shown); shown != name && (err != nil || back != name || string(r.Space.Children[0].PrefixBase64) != name) {
			t.Errorf("%q cannot be recovered from %s and %q", name, shown, r.Space.Children[0].PrefixBase64)
		}
	}
}

func TestEverySize(t *testing.T) {
	v := newView(culprits().report(t))
	v.update(nil, errors.New("日本語"))
	for v.tab = 0; v.tab < tabCount; v.tab++ {
		for _, width := range []int{0, 1, 3, 20, 35, 300} {
			for _, height := range []int{0, 1, 2, 3, 13, 100} {
				if v.move(height - 4); len(v.lines(Window{width, height})) != height {
					t.Errorf("tab %d in %dx%d: got another number of lines", v.tab, width, height)
				}
			}
		}
	}
}

func TestSelectionStaysOnItsRow(t *testing.T) {
	s := healthy(1, 1)
	v := newView(s.report(t))
	v.open()
	v.move(100)
	wantAll(t, screenText(v, Window{80, 5}), ">    1000   5.0 MB      0 B  /registry/endpoints/")
	rows := s.space[""].Rows
	rows[2], rows[7] = rows[7], rows[2]
	v.update(s.report(t), nil)
	v.open()
	wantAll(t, screenText(v, Window{80, 5}), "SPACE in /registry/endpoints/", "adding up")
}

func TestWhyThereIsNoManager(t *testing.T) {
	s := healthy(1, 1)
	s.hot("/registry/secrets/a/b", "", 9).Managers = &usagepb.Managers{Sampled: 9, Encrypted: 9}
	s.hot("/registry/configmaps/a/b", "", 9).Managers = &usagepb.Managers{Sampled: 9, Without: 9}
	s.hot("/counter", "", 9).Managers = &usagepb.Managers{Sampled: 9, Without: 9}
	wantAll(t, tableText(t, s.report(t)), "secrets/a/b  (encrypted)\n", "configmaps/a/b  (no managedFields)\n", "/counter\n")
}
