package pki

import (
	"errors"
	"io/fs"
	"maps"
	"net/url"
	"slices"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the plans of the keeper's conditions.

// command returns a step that runs a command which takes --dir.
func (k *Keeper) command(purpose string, words ...string) remedy.Step {
	return remedy.Run(purpose, remedy.Keelson(k.o.SetUpDir, words...)...)
}

// renewOrRevoke is for a client whose certificate expires.
func (k *Keeper) renewOrRevoke(name string) remedy.Plan {
	const dir = "new-certificate"
	client := "the client " + human.PrintableName(name)
	return remedy.Do(
		k.command("issue a new certificate for "+client, "cert", "issue", name, "--out", dir),
		remedy.Redirect(client, "the files in "+dir).Noting("a client may need a restart to use them"),
	).OrIf("that client is gone for good", k.command("revoke its certificates", "cert", "revoke", name))
}

func (k *Keeper) finishRotation() remedy.Plan {
	finish := k.command("stop trusting the old CA", "cert", "rotate-ca", "--finish")
	return remedy.Do(finish.Noting("that command refuses while clients need a new certificate, and lists them"))
}

// PlanForUser returns the plan for a client that has no user. It returns nil unless the client has a certificate from keelson cert issue.
func (k *Keeper) PlanForUser(name string) remedy.Plan {
	issued := func(c trust.Client) bool { return c.Name == name && !c.Revoked }
	if !slices.ContainsFunc(slices.Collect(maps.Values(k.known.Load().Clients)), issued) {
		return nil
	}
	return remedy.If("that client must stay out", k.command("revoke its certificates", "cert", "revoke", name))
}

// CheckStart returns the error with which a stopped server would fail to open its directory, and its plan. It changes nothing.
func CheckStart(dir string, m machine.Machine) (remedy.Plan, error) {
	_, err := Open(dir, m)
	return recoverFiles(dir, err), err
}

// recoverFiles returns the plan for an error of reading the directory. It returns nil if the error names no file.
func recoverFiles(dir string, err error) remedy.Plan {
	if errors.Is(err, fs.ErrPermission) {
		return remedy.Do(remedy.Permit(dir, err))
	}
	if damaged, ok := errors.AsType[*damagedKey](err); ok {
		return putBack(damaged.path)
	}
	if err != nil && !exists(dir) {
		return putBack(dir)
	}
	if failed, ok := errors.AsType[*fs.PathError](err); ok && errors.Is(err, fs.ErrNotExist) {
		return putBack(failed.Path)
	}
	return nil
}

// makeWritable returns the plan for an error of a write to the directory, or nil.
func (k *Keeper) makeWritable(err error) remedy.Plan {
	switch {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return remedy.Do(remedy.FreeSpace(k.o.Dir))
	case errors.Is(err, fs.ErrPermission):
		return remedy.Do(remedy.Permit(k.o.Dir, err))
	}
	return nil
}

// recoverCA is for a record that has missed a rotation.
func (k *Keeper) recoverCA(r *trust.Record) (plan remedy.Plan) {
	if len(r.Staying()) > 1 {
		plan = remedy.If("another machine still has the newer CA", remedy.Wait("that machine runs, and has passed the CA on"))
	}
	if own, err := url.Parse(k.o.Self.ClientURL); err == nil && k.o.Backup != nil && k.o.Self.PeerURL != "" { // Postgres has other steps
		restore := k.command("set the server up again, from its backup",
			"init", "--ca", "CA_FILE", "--backup-to", k.o.Backup.String(), "--name", k.o.Self.Name, "--address", own.Host)
		plan = plan.OrIf("you have a copy of the newer CA's "+config.PKISignerFile,
			remedy.Stop().On(remedy.AllServers), restore.Noting("that command first says which files to move away"),
		).Losing("any writes that the backup lacks")
	}
	return plan.OrIf("the newer CA is lost", k.command("create a new CA", "cert", "rotate-ca").Noting("each client then needs a new certificate"))
}

// settleForeignExcerpt is for a file in the backup that says more than the record.
func settleForeignExcerpt(file string) remedy.Plan {
	return remedy.If("a copy of this cluster uses the same destination",
		remedy.StopOther("that copy"), remedy.MoveAway(file).Noting("the server notices that within five minutes"),
	).OrIf("no such copy exists", remedy.Restart().Noting("the server then applies the file, which cannot be undone"))
}

// putBack returns the plan for a file of the keys that is lost or damaged.
func putBack(path string) remedy.Plan {
	return remedy.Do(remedy.PutBack(path).Noting("Without a copy, see docs/every-day/certificates.md#problems-with-the-keys"))
}
