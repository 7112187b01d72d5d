package ctl

import (
	"regexp"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// Step is one command. Args and Stdin may use the variables $member, $endpoint, $peer and $dir. They may also use $lease1, $lease2,
// and so on: the hexadecimal IDs of the leases, in the order in which they were granted.
type Step struct {
	Args  []string
	Stdin string
	// Formats lists the formats in which the step runs; nil means all.
	Formats []string
	// Until is the number of events that a watch must print before it is interrupted. The interrupt may truncate the last event,
	// so that event is removed from text output. Other long-running commands set Until to 1, which waits for any output.
	Until int
	// Stays marks a command that prints nothing and runs until it is interrupted.
	Stays bool
	// During lists the steps to run while this command is running.
	During []Step
	// Events is the number of events that this step causes in the watch that it runs during. The next step waits until they are printed.
	// Otherwise a slow server could send the events of both steps in one response.
	Events int
	// Alarm, if set, makes the step raise this alarm through gRPC instead of running a command. etcdctl cannot raise alarms.
	Alarm pb.AlarmType
	// Takes is extra time for a slow command. It is added to waitTimeout.
	Takes time.Duration
	// Differs explains a known difference from etcd. If it is set, the results of the two servers must differ.
	Differs string
	// DiffersShared is like Differs, for servers that share a database.
	DiffersShared string
}

func (s Step) String() string { return strings.Join(s.Args, " ") }

// message returns an empty message of the type that the command prints as protobuf, or nil if the command prints text.
func (s Step) message() proto.Message {
	messages := []struct {
		command string
		empty   proto.Message
	}{
		{"put", &pb.PutResponse{}}, {"get", &pb.RangeResponse{}}, {"del", &pb.DeleteRangeResponse{}},
		{"txn", &pb.TxnResponse{}}, {"watch", &pb.WatchResponse{}}, {"elect", &pb.RangeResponse{}},
		{"lease", &pb.ResponseHeader{}}, {"alarm", &pb.AlarmResponse{}},
		{"member list", &pb.MemberListResponse{}}, {"member update", &pb.MemberUpdateResponse{}},
		{"member add", &pb.MemberAddResponse{}}, {"auth status", &pb.AuthStatusResponse{}},
		{"downgrade", &pb.DowngradeResponse{}}, {"user list", &pb.AuthUserListResponse{}}, {"role list", &pb.AuthRoleListResponse{}},
		{"user get", &pb.AuthUserGetResponse{}}, {"role get", &pb.AuthRoleGetResponse{}},
		// The remaining user and role responses contain only a header, so these two types can decode them all.
		{"user", &pb.AuthUserAddResponse{}}, {"role", &pb.AuthRoleAddResponse{}},
	}
	for _, m := range messages {
		if s.is(strings.Fields(m.command)...) {
			return m.empty
		}
	}
	return nil
}

func (s Step) runsIn(format string) bool {
	return s.Formats == nil || slices.Contains(s.Formats, format)
}

func (s Step) stays() bool { return s.Stays || s.Until > 0 || s.During != nil }

func (s Step) is(command ...string) bool {
	return len(s.Args) >= len(command) && slices.Equal(s.Args[:len(command)], command)
}

// watchesFromNow reports whether the step watches from the current revision.
// Such a watch must be established before s.During runs, or it would miss events.
func (s Step) watchesFromNow() bool {
	return s.is("watch") && s.During != nil && !slices.ContainsFunc(s.Args, func(a string) bool { return strings.HasPrefix(a, "--rev") })
}

var shownBy = map[string]*regexp.Regexp{
	"simple": regexp.MustCompile(`(?m)^(PUT|DELETE)$`),
	"json":   regexp.MustCompile(`"kv":`),
	"fields": regexp.MustCompile(`(?m)^"Type" : `),
}

// shown counts the events in a watch's output. For other commands it returns 1 if there is any output.
func (s Step) shown(format string, out []byte) int {
	if !s.is("watch") {
		return min(len(out), 1)
	}
	if format != "protobuf" {
		return len(shownBy[format].FindAll(out, -1))
	}
	var all pb.WatchResponse // concatenated messages decode as one message with all the events
	if proto.Unmarshal(out, &all) != nil {
		return 0
	}
	return len(all.Events)
}

// cut truncates a watch's text output at the start of the last awaited event.
func (s Step) cut(format string, out []byte) []byte {
	if !s.is("watch") || s.Until == 0 || format != "simple" && format != "fields" {
		return out
	}
	if at := shownBy[format].FindAllIndex(out, s.Until); len(at) == s.Until {
		return out[:at[s.Until-1][0]]
	}
	return out
}
