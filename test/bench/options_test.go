package main

import (
	"errors"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/bench/load"
)

func TestParse(t *testing.T) {
	o, err := parse([]string{"-all"})
	if err != nil || !o.complete || len(o.tables) != 18 ||
		len(o.tables[0].Loads) != len(load.All()) || len(o.tables[0].Servers) != 5 ||
		len(o.tables[1].Loads) != len(load.Postgres()) || len(o.tables[1].Servers) != 4 ||
		len(o.tables[2].Loads) != len(load.Raft()) || len(o.tables[2].Servers) != 2 ||
		len(o.tables[3].Loads) != len(load.Large()) || len(o.tables[3].Servers) != 2 ||
		len(o.tables[4].Loads) != len(load.Kube("")) || len(o.tables[4].Servers) != 2 ||
		len(o.tables[5].Loads) != len(load.WayToDisk()) || len(o.tables[5].Servers) != 3 ||
		len(o.tables[6].Loads) != len(load.Start("")) || len(o.tables[6].Servers) != 5 ||
		len(o.tables[7].Loads) != len(load.Objects()) || len(o.tables[7].Servers) != 2 {
		t.Errorf("with -all: %+v, %v, want everything", o, err)
	}
	if o, err = parse([]string{"-table=raft,kube"}); err != nil || !o.complete || o.roundsOf(o.tables[0]) != 3 || o.roundsOf(o.tables[1]) != 1 ||
		chosen(o) != "raft: create-100 create-100-all create-1 get-100 get-100-follower watch-10 failover on etcd-raft keelson-raft; kube: kube-pods on etcd keelson;" {
		t.Errorf("without -all: %s, %v, want what the page shows", chosen(o), err)
	}
	for _, args := range [][]string{{"-scale=0.1"}, {"-flash-time=2h"}, {"-rounds=1"}, {"-only=list"}, {"-servers=etcd"}, {"-profile=p"}, {"-connections=1"}, {"-keelson=other"}, {"-against=other"}, {"-also=other"}} {
		if o, err := parse(args); err != nil || o.complete {
			t.Errorf("%v: whole %v, %v, want a part", args, o.complete, err)
		}
	}
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"-only=list,create-1", "-servers=null,etcd"}, "sqlite: create-1 list on etcd null; disk: create-1 on etcd null; objects: create-1 on etcd;"},
		{[]string{"-only=list"}, "sqlite: list on etcd kine-full kine keelson null; postgres: list on kine-postgres kine-postgres-120 keelson-postgres keelson-postgres-two;"},
		{[]string{"-only=list", "-table=postgres"}, "postgres: list on kine-postgres kine-postgres-120 keelson-postgres keelson-postgres-two;"},
		{[]string{"-only=get-8k,list-all"}, "objects: list-all get-8k on etcd keelson;"},
		{[]string{"-only=leader-2ms", "-also=old"}, "far-raft: leader-2ms on etcd-raft other keelson-raft;"},
		{[]string{"-only=failover"}, "raft: failover on etcd-raft keelson-raft;"},
		{[]string{"-only=create-1", "-servers=etcd,keelson-raft"}, "sqlite: create-1 on etcd; raft: create-1 on keelson-raft; disk: create-1 on etcd; objects: create-1 on etcd;"},
		{[]string{"-only=list", "-servers=etcd,keelson-postgres"}, "sqlite: list on etcd; postgres: list on keelson-postgres;"},
	} {
		o, err := parse(append(c.args, "-all"))
		if got := chosen(o); err != nil || got != c.want {
			t.Errorf("%v: %q, %v, want %q", c.args, got, err, c.want)
		}
	}
	if o, err := parse([]string{"-table=postgres"}); err != nil || !o.complete || len(o.tables) != 1 {
		t.Errorf("one table: %+v, %v, want all of it", o, err)
	}
	for _, args := range [][]string{{"-only=none"}, {"-servers=etcd,"}, {"-rounds=0"}, {"-scale=0"}, {"-flash-time=0"}, {"-connections=0"}, {"more"}, {"-also=a", "-against=b"}, {"-also=a", "-servers=etcd"},
		{"-table=mysql"}, {"-table=postgres", "-servers=etcd"}, {"-only=memory", "-servers=kine-postgres"}} {
		if _, err := parse(args); !errors.Is(err, errUsage) {
			t.Errorf("%v: %v, want errUsage", args, err)
		}
	}
}

func TestKeelsonFlagReplacesBinary(t *testing.T) {
	o, err := parse([]string{"-keelson=/other/one", "-all"})
	if err != nil {
		t.Fatal(err)
	}
	replaced := 0
	for _, table := range o.tables {
		for _, s := range table.Servers {
			if ours := strings.HasPrefix(s.Name, "keelson"); ours != (s.Binary == "/other/one") {
				t.Errorf("%s is %s", s.Name, s.Binary)
			} else if ours {
				replaced++
			}
		}
	}
	if replaced != 28 {
		t.Errorf("%d servers are replaced, want 28", replaced)
	}
}

func TestAgainstFlagComparesTwoBinaries(t *testing.T) {
	o, err := parse([]string{"-keelson=/new/keelson", "-against=/old/keelson"})
	if err != nil {
		t.Fatal(err)
	}
	for _, table := range o.tables {
		if len(table.Servers) != 2 || len(table.Floors) != 0 {
			t.Fatalf("%s has %d servers and %d floors, want 2 and 0", table.Name, len(table.Servers), len(table.Floors))
		}
		other, ours := table.Servers[0], table.Servers[1]
		if other.Name != table.Reference || other.Binary != "/old/keelson" || ours.Name != table.Ours || ours.Binary != "/new/keelson" {
			t.Errorf("%s divides %s by %s, and has %+v", table.Name, table.Ours, table.Reference, table.Servers)
		}
	}
}

// chosen lists the loads and servers of each table.
func chosen(o options) string {
	var b strings.Builder
	for i, t := range o.tables {
		if i > 0 {
			b.WriteString(" ")
		}
		b.WriteString(t.Name + ":")
		for _, l := range t.Loads {
			b.WriteString(" " + l.Name)
		}
		b.WriteString(" on")
		for _, s := range t.Servers {
			b.WriteString(" " + s.Name)
		}
		b.WriteString(";")
	}
	return b.String()
}
