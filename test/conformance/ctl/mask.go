package ctl

import (
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// names maps server-specific values to their placeholders in masked output.
type names struct {
	values map[string]string // maps a value to its placeholder
	vars   map[string]string // maps the name of a step variable to its value
	leases int
}

func newNames(t Target) *names {
	n := &names{values: map[string]string{}, vars: map[string]string{}}
	n.add("endpoint", t.Endpoint)
	n.add("peer", t.Peer)
	n.add("dir", t.Dir)
	return n
}

func (n *names) add(name, value string) {
	n.values[value] = "<" + name + ">"
	n.vars[name] = value
}

// id registers an ID in decimal and in hexadecimal.
func (n *names) id(name string, id uint64) {
	n.add(name+".decimal", strconv.FormatUint(id, 10))
	n.add(name, strconv.FormatUint(id, 16))
	n.values[fmt.Sprintf("%016x", id)] = "<" + name + ">"
}

// lease registers a new lease ID that the server chose. It ignores small IDs: those are hard-coded in the steps and need no mask.
func (n *names) lease(id uint64) {
	if _, known := n.values[strconv.FormatUint(id, 16)]; known || id < 1<<32 {
		return
	}
	n.leases++
	n.id(fmt.Sprintf("lease%d", n.leases), id)
}

var grantedID = regexp.MustCompile(`^lease ([0-9a-f]+) granted|"ID" ?: ?([0-9]+)`)

// granted registers the lease in the output of "lease grant". A lease with the shortest TTL may end before Session.learnLeases sees it.
func (n *names) granted(out []byte) {
	m := grantedID.FindSubmatch(out)
	if m == nil {
		return
	}
	if id, err := strconv.ParseUint(string(m[1]), 16, 64); err == nil {
		n.lease(id)
	} else if id, err := strconv.ParseUint(string(m[2]), 10, 64); err == nil {
		n.lease(id)
	}
}

var variable = regexp.MustCompile(`\$[a-z]+[0-9]*`)

// expand replaces the variables in s with their values. It keeps unknown variables.
func (n *names) expand(s string) string {
	return variable.ReplaceAllStringFunc(s, func(v string) string {
		if value, ok := n.vars[v[1:]]; ok {
			return value
		}
		return v
	})
}

// rule masks one part of the output of some commands.
type rule struct {
	commands []string // the commands that the rule applies to, given by their first words; nil means all commands
	what     *regexp.Regexp
	with     string
}

// masks returns the masking rules. All unmasked output must be equal.
func masks() []rule {
	status := []string{"endpoint status"}
	return []rule{
		// Mask times and addresses in the log that etcdctl writes to standard error.
		{what: regexp.MustCompile(`"ts":"[^"]*"`), with: `"ts":"<time>"`},
		{what: regexp.MustCompile(`etcd-endpoints://0x[0-9a-f]+/`), with: `etcd-endpoints://<pointer>/`},
		{what: regexp.MustCompile(`LocalAddr: '127\.0\.0\.1:\d+'`), with: `LocalAddr: '<local>'`},
		{what: regexp.MustCompile(`\(&\{\{\{\} \[\] \[\] 0x[0-9a-f]+\}`), with: `(&{{{} [] [] <pointer>}`},
		// Collapse the spaces in an alarm. Protobuf's text format uses one or two, chosen at random for each binary.
		{what: regexp.MustCompile(`(memberID:[0-9]+) +alarm:`), with: `$1 alarm:`},
		// Collapse the spaces that pad member IDs.
		{[]string{"member"}, regexp.MustCompile(` +`), ` `},
		// Mask values that depend on time: durations, a new member's ID, and the member list, whose order depends on that ID.
		{[]string{"member add"}, regexp.MustCompile(`Member [0-9a-f]+ added`), `Member <member> added`},
		{[]string{"member add"}, regexp.MustCompile(`ETCD_INITIAL_CLUSTER="[^"]*"`), `ETCD_INITIAL_CLUSTER="<members>"`},
		{[]string{"endpoint health"}, regexp.MustCompile(`took = [0-9.]+(µs|ms|s)`), `took = <duration>`},
		{[]string{"endpoint health"}, regexp.MustCompile(`"took":"[0-9.]+(µs|ms|s)"`), `"took":"<duration>"`},
		{[]string{"endpoint health"}, regexp.MustCompile(`"Took" : [0-9.]+(µs|ms|s)`), `"Took" : <duration>`},
		{[]string{"endpoint health"}, regexp.MustCompile(`│ +[0-9.]+(µs|ms|s) │`), `│ <duration> │`},
		{[]string{"defrag"}, regexp.MustCompile(`took [0-9.]+(µs|ms|s)`), `took <duration>`},
		// Mask the remaining TTL of a lease.
		{[]string{"lease timetolive"}, regexp.MustCompile(`remaining\(\d+s\)`), `remaining(<ttl>)`},
		{[]string{"lease timetolive"}, regexp.MustCompile(`"ttl":\d+`), `"ttl":<ttl>`},
		{[]string{"lease timetolive"}, regexp.MustCompile(`"TTL" : \d+`), `"TTL" : <ttl>`},
		// Mask file sizes and Raft indexes, which depend on the storage format.
		{status, regexp.MustCompile(`"(dbSize|dbSizeInUse|raftIndex|raftAppliedIndex)":\d+`), `"$1":<n>`},
		{status, regexp.MustCompile(`"(DBSize|DBSizeInUse|RaftIndex|RaftAppliedIndex)" : \d+`), `"$1" : <n>`},
		{status, regexp.MustCompile(`, [0-9.]+ [kM]B, [0-9.]+ [kM]B, \d+%, (.*, \d+), \d+, \d+, `), `, <size>, <size>, <percent>, $1, <n>, <n>, `},
		{status, regexp.MustCompile(`│ +[0-9.]+ [kM]B │ +[0-9.]+ [kM]B │ +\d+% │(.*│ +\d+) │ +\d+ │ +\d+ │`), `│ <size> │ <size> │ <percent> │$1 │ <n> │ <n> │`},
		// The keys of locks and elections contain a lease ID. Some of these leases end before Session.learnLeases can see them,
		// so their IDs are unknown and must be masked by a pattern.
		{[]string{"lock", "elect"}, regexp.MustCompile(`the(lock|election)/[0-9a-f]{8,16}\b`), `the$1/<lease>`},
		{[]string{"elect"}, regexp.MustCompile(`"Lease" : [1-9]\d*`), `"Lease" : <lease>`},
	}
}

// lines matches the horizontal borders of a table. Their width differs between servers: it depends on the values before masking.
var lines = regexp.MustCompile(`─+`)

var blanks = regexp.MustCompile(` +`)

// word matches whole words, so that a value inside a longer word is not masked.
var word = regexp.MustCompile(`[0-9A-Za-z]+`)

// mask replaces the server-specific values in a step's standard output or standard error.
func (n *names) mask(step Step, format string, out []byte) []byte {
	text := string(out)
	if m := step.message(); format == "protobuf" && m != nil {
		text = messageText(m, out)
	}
	for _, m := range masks() {
		if m.commands == nil || slices.ContainsFunc(m.commands, func(c string) bool { return step.is(strings.Fields(c)...) }) {
			text = m.what.ReplaceAllString(text, m.with)
		}
	}
	// Replace addresses and directories first. They contain punctuation, so the word-by-word replacement below would miss them.
	for value, name := range n.values {
		if _, _, err := net.SplitHostPort(value); err == nil || strings.HasPrefix(value, "/") {
			text = strings.ReplaceAll(text, value, name)
		}
	}
	text = word.ReplaceAllStringFunc(text, func(w string) string {
		if name, ok := n.values[w]; ok {
			return name
		}
		return w
	})
	if format == "table" {
		text = blanks.ReplaceAllString(lines.ReplaceAllString(text, "─"), " ")
	}
	return []byte(text)
}

// messageText converts protobuf output to JSON and removes the spaces, which protojson varies at random.
// Other output, such as an error text, is only quoted.
func messageText(empty proto.Message, out []byte) string {
	m := proto.Clone(empty)
	if len(out) == 0 || proto.Unmarshal(out, m) != nil || len(m.ProtoReflect().GetUnknown()) > 0 {
		return strconv.QuoteToASCII(string(out))
	}
	text, err := protojson.Marshal(m)
	if err != nil {
		return err.Error()
	}
	return strings.ReplaceAll(string(text), " ", "")
}
