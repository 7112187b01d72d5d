package cli

import (
	"slices"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
)

func TestTopKeepsThePasswordOutOfCommands(t *testing.T) {
	c, f := new(topCommand), command.NewFlags(&command.Program{Environ: []string{"ETCDCTL_CACERT=ca"}})
	c.Define(f)
	if _, err := f.Parse([]string{"--user=ann:pw", "--endpoints=a:1"}); err != nil {
		t.Fatal(err)
	}
	if got, want := c.client.ConnectionFlags(), []string{"--endpoints=a:1", "--user=ann"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
