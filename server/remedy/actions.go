package remedy

import "cmp"

// Action is the kind of a step. It is sent and stored, so its value must not change.
type Action string

// Each action has a function of its name below or in permit.go, which says what its target and its value are.
const (
	ActionRun     Action = "run"
	ActionStart   Action = "start"
	ActionStop    Action = "stop"
	ActionRestart Action = "restart"
	ActionSet     Action = "set"
	ActionUnset   Action = "unset"
	ActionUpgrade Action = "upgrade"

	ActionCorrect  Action = "correct"
	ActionPutBack  Action = "put_back"
	ActionMoveAway Action = "move_away"
	ActionRenew    Action = "renew"
	ActionPermit   Action = "permit"

	ActionFreeSpace Action = "free_space"
	ActionMount     Action = "mount"
	ActionRemount   Action = "remount"

	ActionOpen       Action = "open"
	ActionSetClock   Action = "set_clock"
	ActionRaiseLimit Action = "raise_limit"

	ActionStartOther  Action = "start_other"
	ActionStopOther   Action = "stop_other"
	ActionSetDatabase Action = "set_database"
	ActionExecute     Action = "execute"

	ActionDeleteKeys Action = "delete_keys"
	ActionRedirect   Action = "redirect"
	ActionTell       Action = "tell"

	ActionWait  Action = "wait"
	ActionQuote Action = "quote"
)

// action has what all steps of one action have in common.
type action struct {
	// local is set if the step is done on a server's machine.
	local bool
	// phrase is an imperative that begins with a small letter. The gaps are {target}, {value}, {setting} and {on}.
	phrase string
}

var actions = map[Action]action{
	ActionRun:     {true, "{target}"},
	ActionStart:   {true, "start the server{on}"},
	ActionStop:    {true, "stop the server{on}"},
	ActionRestart: {true, "restart the server{on}"},
	ActionSet:     {true, "set {setting}{on}"},
	ActionUnset:   {true, "remove {setting}{on}"},
	ActionUpgrade: {true, "install the same version of Keelson{on} as on the other machines"},

	ActionCorrect:  {true, "correct {target}{on}"},
	ActionPutBack:  {true, "put {target} back{on}"},
	ActionMoveAway: {true, "move {target} away{on}"},
	ActionRenew:    {true, "replace {target}{on} with {value}"},
	ActionPermit:   {true, "let the server's user {value}{on}"},

	ActionFreeSpace: {true, "delete other files on the disk of {target}{on}, or enlarge that disk"},
	ActionMount:     {true, "mount {value} at {target}{on}"},
	ActionRemount:   {true, "mount the file system of {target} again{on}, for reading and writing"},

	ActionOpen:       {true, "allow connections from {value} to {target}{on}"},
	ActionSetClock:   {true, "set the clock{on}"},
	ActionRaiseLimit: {true, "raise the server's limit of open files{on}"},

	ActionStartOther:  {false, "start {target}"},
	ActionStopOther:   {false, "stop {target}"},
	ActionSetDatabase: {false, "set {target} = {value} in Postgres, and reload its configuration"},
	ActionExecute:     {false, "as the administrator of Postgres, execute {target}"},

	ActionDeleteKeys: {false, "delete keys under {target}"},
	ActionRedirect:   {false, "point {target} at {value}"},
	ActionTell:       {false, "tell {target}"},

	ActionWait:  {false, "wait until {target}"},
	ActionQuote: {false, "{target}"},
}

// Run returns a step that runs a command on a server's machine. The purpose follows "To", as in "discard this member's data".
func Run(purpose string, words ...string) Step {
	return Step{Action: ActionRun, Target: purpose, Words: words}
}

// Call is like Run, for a command that connects to the store. The words lack the flags of the connection.
func Call(purpose string, words ...string) Step {
	return Step{Action: ActionRun, Target: purpose, Words: words, Connects: true}
}

// Start returns a step that starts a server of this store.
func Start() Step { return Step{Action: ActionStart} }

// Stop returns a step that stops a server of this store.
func Stop() Step { return Step{Action: ActionStop} }

// Restart returns a step that restarts a server of this store.
func Restart() Step { return Step{Action: ActionRestart} }

// Set returns a step that changes a server's setting, which is named without dashes. A value in capitals, such as DIR, is the
// operator's choice.
func Set(setting, value string) Step { return Step{Action: ActionSet, Target: setting, Value: value} }

// Unset returns a step that removes a server's setting.
func Unset(setting string) Step { return Step{Action: ActionUnset, Target: setting} }

// Upgrade returns a step that gives a machine the release of the others.
func Upgrade() Step { return Step{Action: ActionUpgrade} }

// Correct returns a step that edits a file. The condition's text says what is wrong with it.
func Correct(path string) Step { return Step{Action: ActionCorrect, Target: path} }

// PutBack returns a step that puts back a file or a directory as it was.
func PutBack(path string) Step { return Step{Action: ActionPutBack, Target: path} }

// MoveAway returns a step that renames a file or a directory, so that it is kept but not used.
func MoveAway(path string) Step { return Step{Action: ActionMoveAway, Target: path} }

// Renew returns a step that replaces a certificate. with describes the new one, or is "" for any valid one.
func Renew(path, with string) Step {
	return Step{Action: ActionRenew, Target: path, Value: cmp.Or(with, "a renewed certificate")}
}

// FreeSpace returns a step that makes room on the disk of a path.
func FreeSpace(path string) Step { return Step{Action: ActionFreeSpace, Target: path} }

// Mount returns a step that mounts something at a path, such as "the shared directory".
func Mount(what, path string) Step { return Step{Action: ActionMount, Target: path, Value: what} }

// Remount returns a step for a path whose mount is read-only or stale.
func Remount(path string) Step { return Step{Action: ActionRemount, Target: path} }

// Open returns a step that lets connections reach an address. from names those that are kept out.
func Open(address, from string) Step { return Step{Action: ActionOpen, Target: address, Value: from} }

// SetClock returns a step that sets a machine's clock to the real time.
func SetClock() Step { return Step{Action: ActionSetClock} }

// RaiseLimit returns a step that lets a server open more files from its next start on.
func RaiseLimit() Step { return Step{Action: ActionRaiseLimit} }

// StartOther returns a step that starts something outside of this store, such as Database.
func StartOther(what string) Step { return Step{Action: ActionStartOther, Target: what} }

// StopOther returns a step that stops something outside of this store, such as "the old source".
func StopOther(what string) Step { return Step{Action: ActionStopOther, Target: what} }

// Database is the target of a step for the store's database, which is on no server's machine.
const Database = "the database"

// DataDirectory is the target of a step for a data directory whose path only its own server knows.
const DataDirectory = "the data directory"

// SetDatabase returns a step that changes a parameter of Postgres.
func SetDatabase(parameter, value string) Step {
	return Step{Action: ActionSetDatabase, Target: parameter, Value: value}
}

// Execute returns a step that runs an SQL statement in the store's database.
func Execute(statement string) Step { return Step{Action: ActionExecute, Target: statement} }

// DeleteKeys returns a step in which the operator chooses keys under a prefix, and deletes them.
func DeleteKeys(prefix string) Step { return Step{Action: ActionDeleteKeys, Target: prefix} }

// Redirect returns a step that gives clients other endpoints.
func Redirect(clients, to string) Step {
	return Step{Action: ActionRedirect, Target: clients, Value: to}
}

// Tell returns a step for a problem that only somebody else can end.
func Tell(whom string) Step { return Step{Action: ActionTell, Target: whom} }

// Wait returns a step for a problem that ends by itself.
func Wait(until string) Step { return Step{Action: ActionWait, Target: until} }

// Quote returns the plan for the released fields of a condition: its text, and its command for a client.
func Quote(text string, command []string) Plan {
	if text == "" && len(command) == 0 {
		return nil
	}
	return Do(Step{Action: ActionQuote, Target: text, Words: command, Connects: len(command) > 0})
}
