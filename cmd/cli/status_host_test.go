package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// troubledHost responds as a host of 0.6 does. Its two stores are full, and its disk is nearly full.
type troubledHost struct {
	adminpb.UnimplementedStoresServer
}

func (troubledHost) Ping(context.Context, *adminpb.StorePingRequest) (*adminpb.StorePingResponse, error) {
	return &adminpb.StorePingResponse{Machine: "m"}, nil
}

func (troubledHost) condition(store, name, severity string, step remedy.Step) []*adminpb.StoreCondition {
	plan := remedy.Do(step)
	action, command := plan.Released("")
	return []*adminpb.StoreCondition{{
		Store: store, Name: name, Severity: severity, Since: 1e9, Text: "the text of " + name,
		Remedy: plan.String(), Action: action, Command: command, Plan: plan.Encode(),
	}}
}

func (h troubledHost) Show(_ context.Context, r *adminpb.StoreRequest) (*adminpb.StoreInfo, error) {
	reclaim := remedy.Call("reclaim the space", "keelson", "store", "reclaim", r.Name)
	cert := &adminpb.StoreCertificate{Subject: "CN=red", Expires: 2e9, Sha256: "00"}
	return &adminpb.StoreInfo{
		Name: r.Name, Id: "id", Location: r.Name + "_1", State: "active", Created: 1e9, KeptUntil: 2e9, Quota: 4000,
		ClientNames: []string{r.Name}, ServerNames: []string{"red.test"}, Authorities: []*adminpb.StoreCertificate{cert}, ServerCertificate: cert,
		Retired: []*adminpb.StoreRetired{{Location: "old", KeptUntil: 2e9}}, DataFlags: []string{"--data-dir=d"}, BackupFlags: []string{"--from=b"},
		Use:        &adminpb.StoreUse{Loaded: true, Bytes: 4000, Quota: 4000, Alarms: []string{"NOSPACE"}, LastError: "an error"},
		Conditions: h.condition(r.Name, "no_space", "critical", reclaim),
		Advice:     h.condition(r.Name, "free_space", "advice", reclaim),
		Promises: []*usagepb.Promise{
			{Name: "serves", State: "broken", Conditions: []string{"no_space"}}, {Name: "restart", State: "kept"},
			{Name: "failover", State: "not_set_up", Text: "it has one voting member"},
			{Name: "restore", State: "kept", LagMs: new(int64), OldestUnixMs: 1e12},
		},
	}, nil
}

func (h troubledHost) List(ctx context.Context, _ *adminpb.StoreListRequest) (*adminpb.StoreListResponse, error) {
	list := &adminpb.StoreListResponse{Host: &adminpb.HostInfo{
		Conditions:    h.condition("", "disk_low", "warning", remedy.Call("see the stores", "keelson", "store", "list")),
		FreeDiskBytes: new(int64(1000)), BackupAgeSeconds: map[string]int64{"continuous": 2}, BackedUp: new(int64),
	}}
	for _, name := range []string{"blue", "red"} {
		store, _ := h.Show(ctx, &adminpb.StoreRequest{Name: name})
		list.Stores = append(list.Stores, store)
	}
	return list, nil
}

// serveTroubledHost returns the flag that leads to it.
func serveTroubledHost(t *testing.T) string {
	dir := nodetest.Must[string](t)(os.MkdirTemp("", "s"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	g, socket := grpc.NewServer(), filepath.Join(dir, "admin.sock")
	adminpb.RegisterStoresServer(g, troubledHost{})
	go g.Serve(nodetest.Must[net.Listener](t)(net.Listen("unix", socket)))
	t.Cleanup(g.Stop)
	return "--admin-socket=" + socket
}

// addFields adds the path and the type of each value in a JSON document.
func addFields(fields map[string]bool, path string, value any) {
	switch value := value.(type) {
	case map[string]any:
		for name, v := range value {
			addFields(fields, path+"."+name, v)
		}
	case []any:
		fields[path+" array"] = true
		for _, v := range value {
			addFields(fields, path+"[]", v)
		}
	default:
		fields[fmt.Sprintf("%s %T", path, value)] = true
	}
}

// Scripts read these fields, so none may be added, removed or changed by accident.
func TestFieldsOfHostsJSON(t *testing.T) {
	socket, fields := serveTroubledHost(t), map[string]bool{}
	for name, args := range map[string][]string{
		"status": {"status", socket}, "top": {"top", socket}, "list": {"store", "list", socket}, "show": {"store", "show", "red", socket},
		"silent": {"status", socket + "-none", "--dial-timeout=1ms"},
	} {
		var document any
		assert.OK(t, json.Unmarshal([]byte(run(t, nil, append(args, "-w", "json")...).stdout), &document))
		addFields(fields, name, document)
	}
	got := strings.Join(slices.Sorted(maps.Keys(fields)), "\n") + "\n"
	if want := nodetest.Must[[]byte](t)(os.ReadFile("testdata/host-fields.txt")); got != string(want) {
		t.Errorf("the fields are now:\n%s", got)
	}
}

func TestScreenOfHost(t *testing.T) {
	socket := serveTroubledHost(t)
	got := run(t, nil, "status", socket)
	for _, want := range []string{
		"The host on m has loaded 2 of 2 stores", "Serving:  no (no_space)\n", "Restart:  safe, for 2 of 2 stores\n",
		"Failover: not set up (it has one voting member)\n", "Critical in the store blue: the text of no_space. The condition also holds in red",
		"\n    keelson store reclaim blue " + socket + "\n", "Warning: the text of disk_low", "Not well: no_space, disk_low.",
	} {
		if got.code != 1 || !strings.Contains(got.stdout, want) {
			t.Errorf("want %q, but got the code %d and\n%s", want, got.code, got.stdout)
		}
	}
}
