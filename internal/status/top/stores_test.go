package top

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// busyHost counts its calls. The store "again" is loaded anew between the first two.
type busyHost struct {
	adminpb.StoresClient
	calls int64
}

func (h *busyHost) List(context.Context, *adminpb.StoreListRequest, ...grpc.CallOption) (*adminpb.StoreListResponse, error) {
	h.calls++
	resp := &adminpb.StoreListResponse{Host: &adminpb.HostInfo{Conditions: []*adminpb.StoreCondition{
		{Name: "no_backup"}, {Name: "disk_low", Text: "little is free"}, {Store: "broken", Name: "store_failed", Text: "bad \x1b[2J"},
	}}}
	for name, use := range map[string]*adminpb.StoreUse{
		"large":  {Loaded: true, Bytes: 9000, Quota: 10000, Writes: 500, Alarms: []string{"NOSPACE"}},
		"busy":   {Loaded: true, Bytes: 20, Writes: 1000 + 40*h.calls},
		"again":  {Loaded: true, Bytes: 10, Connections: 60, Writes: 13 - 5*h.calls},
		"broken": {LastError: "bad \x1b[2J"},
		"unused": nil,
	} {
		resp.Stores = append(resp.Stores, &adminpb.StoreInfo{Name: name, Location: name, Use: use})
	}
	return resp, nil
}

func TestStores(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := &Stores{Client: new(busyHost), Machine: "m", Timeout: time.Second, Limit: 1}
		r, err := s.Collect(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		const want = `m has loaded 3 of 5 stores: 9.0 kB, 60 connections, 43 writes/s
broken has store_failed: bad \u001b[2J.
The host has disk_low: little is free.
keelson status

    SIZE  FULL      KEYS  WRITES/S  REQUESTS/S  CONNS  STORE, by size
  9.0 kB  90 %         0         0           0      0  large

    SIZE  FULL      KEYS  WRITES/S  REQUESTS/S  CONNS  STORE, by writes
    20 B     -         0        40           0      0  busy

    SIZE  FULL      KEYS  WRITES/S  REQUESTS/S  CONNS  STORE, by connections
    10 B     -         0       3.0           0     60  again
`
		var got strings.Builder
		if err := s.WriteTable(&got, r); err != nil || got.String() != want {
			t.Errorf("got %v and\n%s", err, &got)
		}
	})
}
