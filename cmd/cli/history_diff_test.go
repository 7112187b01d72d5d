package cli

import (
	"strings"
	"testing"
)

// Two encrypted values of one size look the same, and so do two long binary values.
func TestDiffSaysThatAHiddenPartHasChanged(t *testing.T) {
	t.Parallel()
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	mustRun(t, environ, "put k k8s:enc:aescbc:v1:key:one", "put k k8s:enc:aescbc:v1:key:two", "put k k8s:enc:aescbc:v1:key:two")
	if got := run(t, environ, "history", "k", "--diff"); got.code != 0 || strings.Count(got.stdout, "has changed in a part that is not shown") != 1 {
		t.Errorf("got %+v, want one remark, for revision 3", got)
	}
}
