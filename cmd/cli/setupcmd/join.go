package setupcmd

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/status/survey"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

// Join returns "keelson join".
func Join(tools Tools) *command.Command {
	return &command.Command{
		Name:    "join",
		Brief:   "join a cluster",
		Summary: "Set up this machine as a member of a cluster, and start its server.",
		Examples: [2]string{
			"keelson join TOKEN --dry-run",
			"keelson join --token-file invitation --address 10.0.0.2",
		},
		Usage: []string{"TOKEN [flags]", "--token-file FILE [flags]"},
		Details: `To get a token, run 'keelson member invite' on a member. A token works for one machine, and expires within an hour.
This command gets the certificates and the shared settings from that member, starts keelson.service, and waits until the server is
a voting member. Run it as root. With --dir it needs neither root nor systemd, and prints the command that starts the server.

If the cluster has a witness (see 'keelson init --help'), the second machine forms a pair with the first: either can take over
when the other fails. Otherwise, a machine that would make the number of members even waits as a spare, without a vote, until one
more machine joins.

A machine that joins under the name of a lost member replaces that member. If that name is only the host name, and the member has
been down for less than five minutes, the command asks first. Without a terminal it then refuses: give --name. Under a new name,
the machine replaces nobody. The command names each machine that does not respond, and prints the line that evicts it.

If the backup or the witness is a directory, first mount it on this machine, at the same path as on the members. The command never
overwrites data or settings. If it is interrupted, run it again with the same flags. A dry run does not use up the token, so it
cannot fetch or check the shared settings.`,
		MaxArgs:   1,
		NewRunner: func() command.Runner { return &joinCommand{tools: tools} },
	}
}

type joinCommand struct {
	*setup
	tools     Tools
	flags     machineFlags
	tokenFile string
	newcomer  pki.Newcomer
}

func (c *joinCommand) Define(f *command.Flags) {
	f.Own("--token-file FILE", "read the token from a file, or from standard input with -. This keeps the token out of the process list", &c.tokenFile)
	c.flags.define(f, "the local address that is used to reach the inviting member")
}

func (c *joinCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	token, err := c.readToken(p, args)
	if err != nil {
		return err
	}
	if c.setup, err = begin(ctx, p, c.tools, c.flags); err != nil {
		return err
	}
	defer c.close()
	if err := c.plan(ctx, token); err != nil {
		return err
	}
	if c.earlier.enrolled {
		return c.repeat(ctx)
	}
	if err := c.checkMachine(ctx); err != nil {
		return err
	}
	if err := c.checkNoData(ctx, func(string) string { return "Then run this command again. A new member gets its data from the others" }); err != nil {
		return err
	}
	outlook, err := c.newcomer.Check(ctx)
	if err != nil {
		return err
	}
	if err := c.checkReached(ctx); err != nil {
		return err
	}
	c.newcomer.OnlyLost = !c.named() // the cluster may change after the check
	if outlook.Replaces && !outlook.Lost {
		if err := c.mayReplace(ctx, c.self.Name); err != nil {
			return err
		}
		c.newcomer.OnlyLost = false
	}
	if c.dryRun {
		c.file.comment("A dry run cannot show these settings, because fetching them uses up the token.")
		return c.preview(c.resultWith(outlook), c.describe(outlook, nil))
	}
	if outlook, err = c.write(ctx); err != nil {
		return err
	}
	if c.keys, err = pki.Open(c.place.PKIDir, p.Machine); err != nil {
		return err
	}
	return c.finish(ctx, c.ending(ctx, c.resultWith(outlook), outlook, c.self.Name+" has joined the cluster.\n"))
}

// ending says what the enrolled machine is, and what is left to do. The outlook assumes that all machines run, so ending asks them.
func (c *joinCommand) ending(ctx context.Context, r result, o pki.Outlook, first string) ending {
	silent, size := c.keys.Silent(ctx), c.sizeFor(o.Machines)
	var absentVoters, awaited []string
	for _, m := range silent {
		if c.keys.Peers().Rank(m.Name) < size {
			absentVoters = append(absentVoters, m.Name)
		}
	}
	if o.Votes && !c.keys.Replaces() && len(absentVoters) > 0 {
		awaited = c.growthAwaits(ctx, absentVoters)
	}
	e := ending{result: r, before: first + c.describe(o, awaited), after: c.describeSilent(silent), joined: true, incomplete: len(silent) > 0}
	if *e.Votes = o.Votes && len(awaited) == 0; *e.Votes {
		e.voters = size - len(absentVoters)
	}
	return e
}

// growthAwaits returns those of the absent machines that keep this one from voting. A cluster grows only if each future voter is a
// member or runs (selfmanage.MachineList.Resize). A lost machine is no member after a recovery, or if it was a spare.
func (c *joinCommand) growthAwaits(ctx context.Context, absent []string) []string {
	p := survey.OfMachines(ctx, c.keys)
	isMember := func(name string) bool {
		m := p.Named(name)
		return m != nil && m.ID != 0
	}
	if len(p.Overviews) == 0 || isMember(c.self.Name) { // only an overview lists the members
		return nil
	}
	return slices.DeleteFunc(slices.Clone(absent), isMember)
}

// describeSilent returns a paragraph about the machines that do not respond, or "". Only the operator knows whether one is lost.
func (c *joinCommand) describeSilent(silent []pki.Answer) (text string) {
	for _, m := range silent {
		text += fmt.Sprintf("\n%s does not respond: %v\nIt keeps its place in the cluster. If it is lost for good, and no machine will join under its name, run:\n  %s\n",
			m.Name, m.Err, remedy.Keelson(c.place.Dir(), "member", "evict", m.Name))
	}
	return text
}

// sizeFor returns how many of the machines vote.
func (c *joinCommand) sizeFor(machines int) int {
	if machines%2 == 0 && (machines > 2 || c.opts.Witness == "") {
		return machines - 1
	}
	return machines
}

func (c *joinCommand) readToken(p *command.Program, args []string) (_ trust.Token, err error) {
	var data []byte
	switch hasArgument, hasFile := len(args) == 1, c.tokenFile != ""; {
	case hasArgument == hasFile:
		return trust.Token{}, command.UsageError("give either the TOKEN or --token-file. keelson member invite prints a token on a member")
	case hasArgument:
		data = []byte(args[0])
	case c.tokenFile == "-":
		data, err = io.ReadAll(io.LimitReader(p.Stdin, trust.MaxTokenText+1))
	default:
		if _, err := os.Stat(c.tokenFile); err != nil && strings.Contains(c.tokenFile, "keelson1") { // the next error would show it
			return trust.Token{}, command.UsageError("--token-file names a file: give the token itself without that flag")
		}
		data, err = readLimited(c.tokenFile, trust.MaxTokenText)
	}
	if err != nil {
		return trust.Token{}, fmt.Errorf("--token-file: %w", err)
	}
	return trust.ParseToken(human.DecodeText(data))
}

// plan makes the part of the file that the flags decide, and compares it with that of an earlier run.
func (c *joinCommand) plan(ctx context.Context, token trust.Token) error {
	if c.at.host == "" {
		member := token.Members[0].Address
		host, err := c.addressTowards(ctx, member)
		if err != nil {
			return fmt.Errorf("no address of this machine leads to the member at %s. Check the network, or give --address: %w", member, err)
		}
		if err := c.useOwnAddress(host); err != nil {
			return err
		}
	}
	c.describeMachine()
	c.describeMember()
	c.newcomer = pki.Newcomer{Dir: c.place.PKIDir, Self: c.self, Token: token, Machine: c.p.Machine}
	own := c.file.text(c.place.SettingsDir) + "\n# " + sharedComment
	c.file.section(fmt.Sprintf("%s%.4x.", sharedComment, sha256.Sum256([]byte(token.Encode()))))
	switch {
	case c.earlier.enrolled && !strings.HasPrefix(c.earlier.text, c.file.text(c.place.SettingsDir)):
		return c.refuseEnrolled(ctx, token)
	case c.earlier.exists && !strings.HasPrefix(c.earlier.text, own): // the token may be another, since the first may have expired
		return c.refuseOther(ctx, c.file.text(c.place.SettingsDir))
	}
	return nil
}

const sharedComment = "The settings that all members share. keelson join got them with the invitation "

// repeat is for a machine that an earlier run has enrolled. That needs no member, and no valid token.
func (c *joinCommand) repeat(ctx context.Context) (err error) {
	path := c.place.ConfigFile
	if !c.earlier.finished {
		path = c.draftFile()
	}
	if c.opts, _, err = config.Load(config.Input{Args: []string{"--config-file", path}, Machine: c.p.Machine}); err != nil {
		return err
	}
	peers := c.keys.Peers()
	outlook := pki.Outlook{Votes: peers.Rank(c.self.Name) < c.sizeFor(len(peers)), Machines: len(peers)}
	r := c.resultWith(outlook)
	r.Settings, r.Replaces = "", nil // somebody may have put a secret into the file
	if c.dryRun {
		return c.p.Result(r, "This machine has joined already.\nNothing was changed.")
	}
	if !c.earlier.finished {
		if err := c.commit(); err != nil {
			return err
		}
	}
	return c.finish(ctx, c.ending(ctx, r, outlook, c.self.Name+" has joined the cluster already.\n"))
}

func (c *joinCommand) write(ctx context.Context) (none pki.Outlook, _ error) {
	unlock, err := c.lock(ctx)
	if err != nil {
		return none, err
	}
	defer unlock()
	shared, _, err := c.newcomer.Claim(ctx)
	if err != nil {
		return none, err
	}
	if err := c.adopt(ctx, shared); err != nil {
		return none, fmt.Errorf("%w\nThis machine has not joined. The token stays valid for it until it expires, so you can run the same command again", err)
	}
	if err := c.writeDraft(); err != nil {
		return none, err
	}
	outlook, err := c.newcomer.Enroll(ctx)
	if err != nil {
		return none, err
	}
	return outlook, c.commit()
}

// adopt adds the cluster's settings to the file, and checks that they work on this machine.
func (c *joinCommand) adopt(ctx context.Context, data []byte) error {
	shared, err := config.DecodeShared(data)
	if err != nil {
		return err
	}
	if err := c.describeShared(ctx, shared); err != nil {
		return err
	}
	if err := c.loadSettings(); err != nil {
		return err
	}
	if err := c.checkSecrets(); err != nil {
		return err
	}
	for _, p := range c.places() {
		if err := c.checkShared(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

func (c *joinCommand) describeShared(ctx context.Context, shared config.Shared) error {
	texts := map[string]string{}
	for _, v := range shared.Values {
		if texts[v.Key], _ = v.Value.(string); v.Key != "auth-token" {
			c.file.set(v.Key, v.Value)
		}
	}
	token := fixed(texts["auth-token"])
	for _, key := range config.SharedFileKeys {
		switch content, ok := shared.Files[key]; {
		case !ok:
		case key == config.JWTPublicKey, key == config.JWTPrivateKey:
			before, path := token, c.addSecret(key, content)
			token = func(at locator) string { return before(at) + "," + key + "=" + path(at) }
		default:
			c.file.set(key, c.addSecret(key, content))
		}
	}
	if token(inDirectory("")) != "" {
		c.file.set("auth-token", token)
	}
	backups, errBackups := destination.Parse(texts["backup-to"])
	witness, errWitness := destination.Parse(texts["witness"])
	if err := cmp.Or(errBackups, errWitness); err != nil {
		return err
	}
	_, hasKeys := shared.Files[config.BucketCredentials]
	if d, ok := destination.FirstS3(backups, witness); ok && !hasKeys {
		service := destination.S3Settings{Endpoint: texts["backup-s3-endpoint"], Region: texts["backup-s3-region"]}
		return c.useCallerKeys(ctx, d.With(destination.Access{S3: service, Machine: c.p.Machine}))
	}
	return nil
}

func (c *joinCommand) resultWith(o pki.Outlook) result {
	r := c.result()
	r.Votes, r.Replaces, r.Machines = &o.Votes, &o.Replaces, o.Machines
	return r
}

// describe says what becomes of the machine. awaited is the result of growthAwaits.
func (c *joinCommand) describe(o pki.Outlook, awaited []string) (text string) {
	if o.Replaces {
		text = "It replaces the lost member " + c.self.Name + ", whose old keys are then no longer valid.\n"
	}
	switch {
	case !o.Votes:
		return text + fmt.Sprintf("It is a spare: it waits without a vote, data or a client port until another machine joins, or it takes the place of "+
			"an evicted one. A cluster of %d would tolerate no more failures than a cluster of %d.\n", o.Machines, o.Machines-1)
	case len(awaited) > 0:
		return text + "It is a spare for now, without a vote, data or a client port. The cluster does not grow without " + remedy.List(awaited) + ".\n"
	case o.Machines == 2:
		return text + "It is a voting member, and forms a pair with the other machine. The witness lets either one take over.\n"
	}
	return text + fmt.Sprintf("It is a voting member in a cluster of %d machines.\n", o.Machines)
}

// checkReached asks a member to connect to this machine, before anything is changed. See "Joining" in internal/cluster/trust/DESIGN.md.
func (c *joinCommand) checkReached(ctx context.Context) error {
	var accepting sync.WaitGroup
	defer accepting.Wait()
	for _, address := range []string{c.at.listening().peerAddress(), c.at.listening().clientAddress()} {
		l, err := c.p.Machine.Net().Listen(ctx, new(net.ListenConfig), "tcp", address)
		if err != nil {
			return nil // checkPorts has judged that
		}
		defer l.Close()
		accepting.Go(func() { hangUpOnAll(l) })
	}
	view, err := c.newcomer.ProbePorts(ctx)
	if err != nil {
		return err
	}
	peer, client := picture.Joining(picture.DecodeView(view), picture.OwnAddresses(c.p.Machine))
	if client != nil {
		c.p.Note("Warning: " + c.explain(client) + "\nUntil then keelson status cannot ask this machine, and clients may not reach it either.")
	}
	if peer != nil {
		return fmt.Errorf("%s\nIf the members know this machine by another address, give that as --address.\n"+
			"Nothing was changed, so you can run the same command again", c.explain(peer))
	}
	return nil
}

func (c *joinCommand) explain(finding *condition.Condition) string {
	return strings.Join(append([]string{finding.Text + "."}, finding.Advice().Screen(c.self.Name, nil)...), "\n")
}

func hangUpOnAll(l net.Listener) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		conn.Close()
	}
}
