package cli

import "testing"

func TestTopLiveOnHost(t *testing.T) {
	socket := "--admin-socket=" + serveStores(t) + "/admin.sock"
	if got := run(t, nil, "store", "create", "red", "--client-name=red", socket); got.code != 0 {
		t.Fatalf("%+v", got)
	}
	p := inTerminal(t, "top --interval=100ms "+socket)
	p.awaitScreen("", "loaded 1 of 1 store", "by size", "50 %")
	p.awaitScreen("3", "by connections")
	p.press("q")
	p.awaitEnd()
}
