package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// writeObjects puts objects as kube-apiserver does. The key of each is format with its number, if format has a verb.
func writeObjects(t *testing.T, c *clientv3.Client, format, manager string, count int) {
	t.Helper()
	for i := range count {
		value := fmt.Sprintf(`{"apiVersion":"v1","data":{"n":"hush-%d","same":%q},"kind":"Thing","metadata":{"managedFields":[{"manager":%q,"operation":"Update","time":%q}]}}`,
			i, strings.Repeat("x", 500), manager, time.Now().UTC().Format(time.RFC3339))
		if _, err := c.Put(t.Context(), strings.ReplaceAll(format, "%d", fmt.Sprint(i)), value); err != nil {
			t.Fatal(err)
		}
	}
}

func topReport(t *testing.T, args ...string) (r top.Report) {
	t.Helper()
	got := run(t, nil, append([]string{"top", "--json"}, args...)...)
	if err := json.Unmarshal([]byte(got.stdout), &r); err != nil || got.code != 0 {
		t.Fatalf("got %+v and error %v", got, err)
	}
	return r
}

func hasAll(text string, parts ...string) bool {
	return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) })
}

// hasFinding ignores the findings that the machine of a test may really have.
func hasFinding(table string) bool {
	return strings.Count(table, "! ") > len(regexp.MustCompile(`! (An fsync takes|The disk .*has|Disk latency is high)`).FindAllString(table, -1))
}

func TestTopNamesTheCulprits(t *testing.T) {
	endpoint := serveKeys(t)
	environ, c := []string{"ETCDCTL_ENDPOINTS=" + endpoint}, nodetest.ClientAs(t, "", endpoint)
	if got := run(t, environ, "top"); got.code != 0 || hasFinding(got.stdout) || !strings.Contains(got.stdout, "(no keys)") {
		t.Errorf("an empty store: got %+v, want a table without findings", got)
	}
	round, table := 0, ""
	await.Until(t, "both culprits", func() bool {
		round++
		writeObjects(t, c, fmt.Sprintf("/registry/secrets/a/s%d-%%d", round), "maker", 60)
		writeObjects(t, c, "/registry/configmaps/b/state", "looper", 40)
		table = run(t, environ, "top").stdout
		t.Log(table)
		return hasAll(table, "maker adds", "keelson quota set /registry/secrets/a/ --bytes", "looper rewrites /registry/configmaps/b/state", "changes data.n")
	})
	pasted := regexp.MustCompile(`keelson (quota set /registry/secrets/.*)`).FindStringSubmatch(table)[1]
	if got := run(t, environ, strings.Fields(pasted)...); got.code != 0 {
		t.Fatalf("%s: got %+v", pasted, got)
	}
	if got := run(t, environ, "top"); !strings.Contains(got.stdout, `"/registry/secrets/a/" has used`) {
		t.Errorf("after %s: got %+v, want a finding about the quota", pasted, got)
	}
	page := filepath.Join(t.TempDir(), "top.html")
	for args, says := range map[string]string{
		"top /registry/secrets/":               " /registry/secrets/a/\n",
		"top --prefix=/registry/configmaps/b/": "B  /registry/configmaps/b/state\n",
		"top --json":                           `"changing_fields":["data.n"`,
		"top --html -":                         "/registry/secrets/a/s1-",
		"top --html " + page:                   "Wrote " + page,
	} {
		if got := run(t, environ, strings.Fields(args)...); got.code != 0 || !strings.Contains(got.stdout, says) || strings.Contains(got.stdout, "hush") {
			t.Errorf("%s: got %+v, want %q and no value", args, got, says)
		}
	}
	if text, err := os.ReadFile(page); err != nil || !strings.Contains(string(text), "looper") {
		t.Errorf("the page does not name the culprit; error %v", err)
	}
}

func TestTopAddsUpACluster(t *testing.T) {
	slow.Test(t)
	members := nodetest.NewMembers(t, 3)
	nodes, stops := members.Start(t)
	for i, url := range members.Clients {
		nodetest.AwaitReady(t, nodes[i])
		<-nodetest.ClientAs(t, "", url).Watch(t.Context(), "k", clientv3.WithCreatedNotify())
	}
	watches := func(r top.Report) (sum int64) {
		for _, c := range r.Clients {
			sum += c.Watches
		}
		return sum
	}
	twice := "--endpoints=" + members.Clients[0] + "," + strings.TrimPrefix(members.Clients[0], "http://")
	if r := topReport(t, twice); watches(r) != 3 || len(r.Servers) != 3 || len(r.Notes) != 0 {
		t.Errorf("got %+v, want one watch on each of three servers", r)
	}
	stops[2]()
	// Without a leader, the quotas are unknown too. That would make a second note.
	await.Success(t, "a linearizable read on both members", func(ctx context.Context) error {
		_, err := nodes[0].Data.Linearizable(ctx)
		_, other := nodes[1].Data.Linearizable(ctx)
		return errors.Join(err, other)
	})
	if r := topReport(t, twice); watches(r) != 2 || len(r.Notes) != 1 || !strings.Contains(r.Notes[0], "server n2") {
		t.Errorf("got %+v, want two watches, and a note about n2", r)
	}
}

func TestTopShowsOnlyWhatTheUserMayRead(t *testing.T) {
	endpoint := serveKeys(t)
	c := nodetest.ClientAs(t, "", endpoint)
	writeObjects(t, c, "ann/k", "mine", 5)
	writeObjects(t, c, "bob/k", "theirs", 5)
	nodetest.Users(t, endpoint, "ann", "bob")
	got := run(t, nil, "top", "--endpoints="+endpoint, "--user=ann:ann")
	if !hasAll(got.stdout, "ann/k", "changes data.n", "You see only") || strings.Contains(got.stdout, "bob") || hasFinding(got.stdout) {
		t.Errorf("got %+v, want only ann's keys, and no finding", got)
	}
}

func TestTopRefuses(t *testing.T) {
	for args, says := range map[string]string{
		"a b":                  "unexpected argument",
		"--limit=0":            "--limit must be between",
		"--window=1h":          "--window must be between",
		"--html=":              "--html needs",
		"--html --once":        "--html needs",
		"--html=f --json":      "exclude each other",
		"--once --interval=1s": "--interval is for the live view",
		"--interval=1ms":       "at least 100ms",
		"--endpoints=ftp://a":  "an endpoint must be",
	} {
		if got := run(t, nil, append([]string{"top"}, strings.Fields(args)...)...); got.code != 2 || !strings.Contains(got.stderr, says) {
			t.Errorf("%s: got %+v, want a usage error with %q", args, got, says)
		}
	}
}

func TestTopPrefixLeavesOutOtherKeys(t *testing.T) {
	env := endpointEnviron(nodetest.ServeNode(t))
	mustRun(t, env, "put plain 1", "put /a/b 1")
	wantOutput(t, env, "top", 0, "(keys without a /)")
	if got := run(t, env, "top", "/a/"); got.code != 0 || strings.Contains(got.stdout, "(keys without a /)") {
		t.Errorf("%+v", got)
	}
}
