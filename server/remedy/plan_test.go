package remedy

import (
	"os/exec"
	"reflect"
	"slices"
	"strings"
	"testing"
)

var packaged = Site{Name: "a", File: "/etc/keelson/keelson.yaml", Service: "keelson", Alike: true}

func TestText(t *testing.T) {
	for want, p := range map[string]Plan{
		"Start the server on c":                                                      Do(Start().On("c")),
		"Start the server on b and c: systemctl start keelson":                       Do(Start().On("b", "c")).At(packaged),
		"Start the server on c. Its disk is intact":                                  Do(Start().On("c").Noting("its disk is intact")).At(Site{Name: "a", Service: "keelson"}),
		"Set --sync=relaxed. Then restart the server":                                Do(Set("sync", "relaxed"), Restart()).At(Site{Name: "a"}),
		`Set "sync: relaxed" in /etc/keelson/keelson.yaml`:                           Do(Set("sync", "relaxed")).At(packaged),
		"To rejoin, log in to b and run: keelson x '--dir=/a b'":                     Do(Run("rejoin", "keelson", "x", "--dir=/a b").On("b")),
		"Wait until it ends. If it lasts, give up. Run: keelson y. This loses a key": Do(Wait("it ends")).OrIf("it lasts", Call("give up", "keelson", "y")).Losing("a key"),
	} {
		if got := p.Line("a"); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

func TestCapitalKeepsNames(t *testing.T) {
	for _, text := range []string{"", "docs/README.md lists them", "keelson.yaml is wrong", "keelson size lists them", "kine's table", "etcd refuses", "pg_hba.conf lacks it"} {
		if got := Capital(text); got != text {
			t.Errorf("%q becomes %q", text, got)
		}
	}
	if got := Capital("wait. It ends"); got != "Wait. It ends" {
		t.Errorf("got %q", got)
	}
}

func TestEachCommandHasItsOwnLine(t *testing.T) {
	p := Do(Stop(), Call("save the data", "keelson", "snapshot", "save", "a b")).At(packaged).Connected([]string{"--local"})
	want := []string{"Stop the server:", "  systemctl stop keelson", "Then save the data. Run:", "  keelson snapshot save 'a b' --local"}
	if got := p.Screen("a", nil); !slices.Equal(got, want) {
		t.Errorf("got\n%s", strings.Join(got, "\n"))
	}
}

func TestAnyKeyCanBePasted(t *testing.T) {
	for _, key := range []string{"a b", "it's", "$HOME!", "two\nlines", "\xff\x1b[31m", "é"} {
		line := Words{"printf", "%s", key}.String()
		if got, err := exec.Command("bash", "-c", line).Output(); err != nil || string(got) != key || strings.Contains(line, "\x1b") {
			t.Errorf("%s prints %q (%v), want %q", line, got, err, key)
		}
	}
}

func TestReleasedFields(t *testing.T) {
	text, command := Do(Call("reclaim space", "keelson", "reclaim")).OrIf("that fails", Call("look", "keelson", "top")).Released("")
	if text != "Reclaim space. If that fails, look. Run: keelson top" || !slices.Equal(command, []string{"keelson", "reclaim"}) {
		t.Errorf("got %q and %q", text, command)
	}
}

func TestDecode(t *testing.T) {
	p := Do(Call("delete it", "keelson", "del", "\xff\x00key")).Losing("its value")
	if got := Decode(p.Encode(), "", nil); !reflect.DeepEqual(got, p) {
		t.Errorf("got %#v", got)
	}
	for _, data := range []string{"", "[]", `[{"steps":[{"action":"of_a_later_release"}]}]`, `[{"steps":[{"action":"wait"}]},{}]`, "{"} {
		if got := Decode([]byte(data), "Do it", []string{"keelson", "it"}); got.String() != "Do it: keelson it" {
			t.Errorf("%s: got %v", data, got)
		}
	}
}

func TestMerge(t *testing.T) {
	a, b := Do(FreeSpace("/d")).At(Site{Name: "a"}), Do(FreeSpace("/d")).At(Site{Name: "b"})
	if both := b.Merge(a); !slices.Equal(both[0].Steps[0].Machines, []string{"a", "b"}) || len(b[0].Steps[0].Machines) != 1 {
		t.Errorf("got %v from %v", both, b)
	}
	if both := a.Merge(Do(FreeSpace("/e")).At(Site{Name: "b"})); len(both[0].Steps[0].Machines) != 1 {
		t.Error("plans for different disks were merged")
	}
}

func TestSure(t *testing.T) {
	for _, c := range []struct {
		plan Plan
		want bool
	}{
		{Do(Set("quota-backend-bytes", "8"), Restart(), Run("free space", "keelson", "reclaim")).OrIf("it is lost", Stop()), true},
		{nil, false},
		{If("it is lost", Stop()).Or(Do(Start())), false},
		{Do(Stop(), MoveAway("/d"), Start(), Wait("it serves")), false},
		{Do(Set("backup-to", "DESTINATION")), false},
		{Do(Run("restore", "keelson", "restore", "--from=OLD_DATA_DIR")), false},
	} {
		if _, got := c.plan.Sure(); got != c.want {
			t.Errorf("Sure is %v for: %v", got, c.plan)
		}
	}
}

// A server with a file of settings ignores its flags, and so do the others that keelson join has set up.
func TestSettingOfOtherMachines(t *testing.T) {
	plan := Do(Set("max-txn-ops", "256").On(AllServers))
	for site, want := range map[*Site]string{
		{Name: "a"}:                              "Set --max-txn-ops=256 on each machine",
		{Name: "a", File: "/srv/a/keelson.yaml"}: `Set "max-txn-ops: 256" in keelson.yaml on each machine`,
		{Name: "a", File: "/etc/keelson/keelson.yaml", Alike: true}: `Set "max-txn-ops: 256" in /etc/keelson/keelson.yaml on each machine`,
	} {
		if got := plan.At(*site).String(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
