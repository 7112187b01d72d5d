package condition

import "slices"

// Severity says how urgent a condition is.
type Severity string

const (
	// Critical means that requests fail, or that data are at stake now.
	Critical Severity = "critical"
	// Warning means that it will come to that unless somebody acts.
	Warning Severity = "warning"
	// Advice does not count against a store's health. It is not logged, and has no alert.
	Advice Severity = "advice"
)

// Severities lists the severities, the most urgent first.
var Severities = []Severity{Critical, Warning, Advice}

// Basis is a measurement that may fail by itself. The conditions that need it then stay as they were.
type Basis int

const (
	// ByState needs no measurement.
	ByState Basis = iota
	// BySize needs the size of the database.
	BySize
	// ByOldVersions needs the size of the old versions of keys.
	ByOldVersions
	// Bases is the number of bases.
	Bases
)

// Kind has what all conditions of one name have in common.
type Kind struct {
	Name     Name
	Severity Severity
	// OfStore is set if all servers that report the condition mean the same thing, although their numbers may differ.
	OfStore bool
	// Breaks lists the promises that the condition breaks, whichever part reports it. A Proof may hold it against others too.
	Breaks []Promise
	// Basis is the measurement from which a server's overview judges the condition.
	Basis Basis
	// ForCustomer is set if the condition says nothing about a host, so the customer of a hosted store sees it in full.
	ForCustomer bool
	// InTop is the kind of the finding in the JSON of keelson top, if that is not the Name.
	InTop string
	// Meaning and Cure are the manual's row, in Markdown. Every user may see the Meaning.
	Meaning, Cure string
}

// Kind returns the row of Kinds. A name of a later version counts as critical.
func (n Name) Kind() Kind {
	if i := n.Rank(); i >= 0 {
		return Kinds[i]
	}
	return Kind{Name: n, Severity: Critical}
}

// Rank returns the index in Kinds, or -1 for a name of a later version.
func (n Name) Rank() int { return slices.IndexFunc(Kinds, func(k Kind) bool { return k.Name == n }) }

// Kinds says what each condition means. Causes stand before their effects. "make docs" writes docs/reference/conditions.md from it.
var Kinds = []Kind{
	{
		Name: DiskFull, Severity: Critical, Breaks: []Promise{Serves, Restart, Failover},
		Meaning: "The disk is full, so writes fail",
		Cure:    "[Free up space on that disk](../emergencies/full.md). Writes then resume without a restart",
	},
	{
		Name: DiskLow, Severity: Warning,
		Meaning: "The disk has less than 10% and less than 1 GB free. For a spare, the store that it would get counts as well",
		Cure:    "Free up space on that disk, or make the store smaller with `keelson reclaim`",
	},
	{
		Name: SlowDisk, Severity: Warning,
		Meaning: "Disk latency is high. In the last five minutes, the median fsync took over 50 ms, the 99th percentile over 500 ms, or a single fsync over 5 s",
		Cure:    "Use a faster disk, or one that nothing else uses. A single server can also run with [`--sync=relaxed`](../set-up/sd-card.md)",
	},
	{
		Name: StorageFailing, Severity: Critical, Breaks: []Promise{Restart, Failover},
		Meaning: "The disk or the database returns errors or hangs, or a data file was deleted, replaced or overwritten",
		Cure:    "[Fix the disk, the database or the file](../emergencies/damaged.md#if-the-disk-fails). Read the remedy in `keelson status` before you restart the server",
	},
	{
		Name: DatabaseUnsafe, Severity: Warning, OfStore: true,
		Meaning: "Postgres runs with `fsync` off. A power failure can then lose acknowledged writes, or corrupt the database",
		Cure:    "[Turn the setting on](postgres.md#database-settings), and reload the configuration of Postgres",
	},
	{
		Name: NoSpace, Severity: Critical, OfStore: true, Breaks: []Promise{Serves}, ForCustomer: true,
		Meaning: "The store has reached its quota, and the NOSPACE alarm blocks writes",
		Cure:    "Run `keelson reclaim`, which compacts, defragments and disarms the alarm. If current keys fill the store, first delete some or raise the quota",
	},
	{
		Name: NearlyFull, Severity: Warning, OfStore: true, Basis: BySize, ForCustomer: true,
		Meaning: "The store uses at least 90% of its quota",
		Cure:    "Run `keelson reclaim`. If current keys fill the store, delete some or raise the quota",
	},
	{
		Name: FullSoon, Severity: Warning, OfStore: true, Basis: BySize, ForCustomer: true,
		Meaning: "At its current growth rate, the store will reach its quota within an hour. If the store is already half full, the threshold is six hours",
		Cure:    "Run `keelson top` to find the client that writes the most. Slow that client down, or raise the quota",
	},
	{
		Name: AtQuota, Severity: Warning, OfStore: true, ForCustomer: true,
		Meaning: "A key prefix has used at least 90% of the quota that was set for it",
		Cure:    "[Delete keys under that prefix, or raise its quota](../every-day/space.md#set-a-quota)",
	},
	{
		Name: NoCompaction, Severity: Warning, OfStore: true, Basis: ByOldVersions, ForCustomer: true,
		Meaning: "The store has not been compacted for 15 minutes, and old versions of keys use a lot of space",
		Cure:    "Run `keelson reclaim`, and set `--auto-compaction-retention`",
	},
	{
		Name: OldBytes, Severity: Warning, OfStore: true, Basis: ByOldVersions, ForCustomer: true,
		Meaning: "Old versions of keys use at least a quarter of the quota, and more space than the current keys",
		Cure:    "Run `keelson reclaim`, and compact more often",
	},
	{
		Name: Retained, Severity: Advice, OfStore: true,
		Meaning: "History that is kept after compaction, for `--history-retention` or for the continuous backup, uses at least half of the quota",
		Cure:    "Lower `--history-retention`. If the continuous backup lags, fix the backup",
	},
	{
		Name: FreeSpace, Severity: Advice, OfStore: true, Basis: BySize, ForCustomer: true,
		Meaning: "The database is fragmented: most of it is free space",
		Cure:    "Run `keelson reclaim` to defragment it",
	},
	{
		Name: Corrupt, Severity: Critical, OfStore: true, Breaks: []Promise{Serves, Failover},
		Meaning: "The CORRUPT alarm is raised, because the members do not all have the same data",
		Cure:    "[Replace the member whose data differs](../emergencies/damaged.md)",
	},
	{
		Name: DamagedValue, Severity: Critical, Breaks: []Promise{Serves, Failover}, ForCustomer: true,
		Meaning: "A stored value is corrupt, so reads that need this value fail",
		Cure:    "[Repair the value from the backup, or write the key again](../emergencies/damaged.md)",
	},
	{
		Name: AwaitsPartner, Severity: Critical, Breaks: []Promise{Serves, Failover},
		Meaning: "A member of a two-member cluster cannot reach the other member, and cannot safely take over. The waiting member does not serve clients",
		Cure:    "[Start the other member, or fix the network](../set-up/two-machines.md#if-a-member-waits)",
	},
	{
		Name: NoLeader, Severity: Critical, OfStore: true, Breaks: []Promise{Serves, Failover},
		Meaning: "The server has no leader, or cannot reach its Postgres database. Writes fail",
		Cure:    "Start the members that are down, or fix the network or the database. If quorum is lost permanently, [recover the cluster](../emergencies/no-leader.md)",
	},
	{
		Name: MemberAway, Severity: Warning, Breaks: []Promise{Failover},
		Meaning: "A member is down or unreachable, or the cluster has fewer members than it should have",
		Cure:    "Start the member, or fix the network. If the member is lost, [replace it](../every-day/members.md). In a cluster set up by `keelson init`, [let a new machine join under its name](../every-day/members.md#replace-a-machine), or run `keelson member evict`",
	},
	{
		Name: OneDisk, Severity: Warning, OfStore: true, Breaks: []Promise{Failover},
		Meaning: "One member of a two-member cluster has taken over and runs alone, so new writes are stored on only one disk",
		Cure:    "[Start the other member](../set-up/two-machines.md), even if its disk is empty. It catches up automatically",
	},
	{
		Name: NoFailover, Severity: Warning, Breaks: []Promise{Failover},
		Meaning: "If one member fails, the others may stop serving. The members of a two-member cluster have not agreed on their witness, the shared directory or bucket that decides a failover. Or a member has an election timeout of 10 seconds or more, and another has a shorter one. Or one server takes larger requests than another",
		Cure:    "[Give both members the same `--witness`](../set-up/two-machines.md#the-witness), and check that both can write to it. Give all servers the same value of the setting that the message names",
	},
	{
		Name: NoReplacement, Severity: Warning,
		Meaning: "If a member is lost, the cluster cannot replace it safely. Either this server's `--peers` does not match the cluster's members, or authentication is on and the members use no peer certificates",
		Cure:    "Correct the flags that the message names, and restart the server",
	},
	{
		Name: WitnessFailing, Severity: Warning, Breaks: []Promise{Failover},
		Meaning: "A member of a two-member cluster cannot use its witness, the shared directory or bucket that decides a failover. It could not take over if the other member failed",
		Cure:    "[Fix the shared directory or the bucket](../set-up/two-machines.md#the-witness)",
	},
	{
		Name: WitnessUnused, Severity: Advice, OfStore: true,
		Meaning: "`--witness` is set but has no effect, because only a cluster of two members uses a witness",
		Cure:    "Remove the setting, or add a second member. To add one, run `keelson member invite` if the cluster was set up by `keelson init`, or `keelson member resize 2` if it uses `--peers`",
	},
	{
		Name: BackupUnmounted, Severity: Warning, Breaks: []Promise{Restore},
		Meaning: "The disk or share of the backup directory is not mounted, so backups fail or go to the disk below the mount point",
		Cure:    "[Mount it, and move the backups that were written meanwhile](backups.md#if-the-backup-disk-is-not-mounted)",
	},
	{
		Name: BackupFailing, Severity: Warning, OfStore: true, Breaks: []Promise{Restore}, InTop: "old_backup",
		Meaning: "The last backup attempt failed, a server could not continue the backup after a failover, or the backup has [revocations that this cluster did not make](../every-day/certificates.md#after-a-rollback-or-a-restore)",
		Cure:    "Fix the backup directory or bucket: check its mount, free space, permissions and credentials. The server retries automatically",
	},
	{
		Name: BackupLate, Severity: Critical, OfStore: true, Breaks: []Promise{Restore}, InTop: "old_backup",
		Meaning: "The newest backup is older than twice the backup interval plus ten minutes",
		Cure:    "Fix the backup directory or bucket, as for `backup_failing`",
	},
	{
		Name: NoBackup, Severity: Advice, OfStore: true,
		Meaning: "No backup is configured for this server",
		Cure:    "[Set up a backup](../every-day/backups.md). If the server was set up by `keelson init`, the settings go into its `keelson.yaml`",
	},
	{
		Name: BackupSameDisk, Severity: Advice,
		Meaning: "The backup directory is on the same disk as the data, so losing that disk loses both",
		Cure:    "Set `--backup-to` to a bucket, or to a directory on another disk",
	},
	{
		Name: CertificateExpiring, Severity: Warning,
		Meaning: "A certificate has expired, is not valid yet, or expires soon. Soon means that less than 30 days and less than a fifth of its lifetime are left",
		Cure:    "[Replace the certificate file](../every-day/security.md#renew-certificates). The server reloads it without a restart",
	},
	{
		Name: CertificateUnusable, Severity: Warning, Breaks: []Promise{Restart},
		Meaning: "A TLS file cannot be read, a renewed certificate is invalid, one member rejects another member's certificate, the server cannot update the files in its `--pki-dir`, or the CA there [may not sign for it](../every-day/certificates.md#use-your-own-ca)",
		Cure:    "[Fix the file](../every-day/security.md#renew-certificates) before you restart any server",
	},
	{
		Name: ClientExpiring, Severity: Warning, OfStore: true,
		Meaning: "A client certificate that was issued by `keelson cert issue` expires soon, or has expired",
		Cure:    "[Issue a new certificate](../every-day/certificates.md#give-a-client-a-certificate). If the client no longer exists, revoke its certificate",
	},
	{
		Name: ClientsRefused, Severity: Warning,
		Meaning: "In the last 15 minutes, the server has refused a request because of its own set-up. Either a certificate from `keelson cert issue` has no user, or `--max-request-bytes` is 24 KiB or less",
		Cure:    "[Add the user](../every-day/security.md), or revoke the certificate. Or raise `--max-request-bytes`, which counts bytes",
	},
	{
		Name: CAMissing, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "The backup shows a CA rotation that this machine has missed, for example because its disk was rolled back. The server refuses the clients of the newer CA",
		Cure:    "[Bring the newer CA back](../every-day/certificates.md#after-a-rollback-or-a-restore)",
	},
	{
		Name: RotationUnfinished, Severity: Advice, OfStore: true,
		Meaning: "A CA rotation was started but not finished, so the old CA is still trusted",
		Cure:    "[Finish the rotation](../every-day/certificates.md#rotate-the-ca)",
	},
	{
		Name: EvictionUnfinished, Severity: Warning, OfStore: true,
		Meaning: "`keelson member evict` has not finished. The machine to be evicted is still a member, and its key is still trusted",
		Cure:    "Start the machines that remain in the cluster. The eviction then finishes automatically",
	},
	{
		Name: Evicted, Severity: Critical,
		Meaning: "This machine was evicted from the cluster, or another machine has joined under its name. It no longer serves clients",
		Cure:    "Stop the server, or [join the cluster again](../every-day/members.md#replace-a-machine)",
	},
	{
		Name: URLUnusable, Severity: Warning,
		Meaning: "New connections to an advertised URL fail. Existing connections may still work",
		Cure:    "Fix the URL, its DNS record, the firewall or the certificate. The message says which one fails",
	},
	{
		Name: RestartUnsafe, Severity: Warning, Breaks: []Promise{Restart},
		Meaning: "A file that the server reads at startup is missing, invalid or inaccessible. After a restart, the server would fail to start, or would serve different data. Or the members disagree on `--restore-if-empty`",
		Cure:    "Fix the file or the setting that the message names before you restart the server",
	},
	{
		Name: CheckHangs, Severity: Warning,
		Meaning: "One of the server's health checks has been stuck for 20 seconds, so the list of conditions may be incomplete or stale",
		Cure:    "Fix the disk, mount or database that does not respond. `keelson status --report` shows where the check is stuck",
	},
	{
		Name: SourceUnusable, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A standby cannot use its source, the cluster that it copies (`--standby-of`). The standby forwards client requests to the source, so these requests fail",
		Cure:    "Start the source, or fix the network or the flags. If the source is lost permanently, run `keelson cutover --accept-loss`",
	},
	{
		Name: SourceChanged, Severity: Critical, OfStore: true,
		Meaning: "A standby has stopped copying its source (`--standby-of`), and keeps the copy that it has. The source was rolled back or replaced, or there are signs that the standby has already taken over from the source and lost its record of doing so",
		Cure:    "To continue with the standby's copy, run `keelson cutover --accept-loss`. To copy the source as it is now, start the standby again without its data and its backup",
	},
	{
		Name: StandbyBehind, Severity: Warning, OfStore: true,
		Meaning: "A standby is still loading a snapshot of its source (`--standby-of`), or its copy lags at least ten seconds behind the source",
		Cure:    "Wait, or fix the cause that the message names",
	},
	{
		Name: Standby, Severity: Advice, OfStore: true,
		Meaning: "The store is a standby: it copies another cluster, its source, and forwards client requests to that cluster",
		Cure:    "Run `keelson cutover` when this store should take over",
	},
	{
		Name: SourceUnfenced, Severity: Critical, OfStore: true,
		Meaning: "Split brain: this store has taken over from the cluster at `--standby-of`, but that cluster also accepts writes",
		Cure:    "Stop the old cluster, and point its clients at this store",
	},
	{
		Name: OldSource, Severity: Warning, OfStore: true,
		Meaning: "This store has taken over from the cluster at `--standby-of`, but that cluster still serves reads, or has not been fenced against writes",
		Cure:    "Shut the old cluster down permanently, and remove `--standby-of`",
	},
	{
		Name: Fenced, Severity: Critical, OfStore: true, Breaks: []Promise{Serves},
		Meaning: "A standby has fenced this store in order to take over from it (`keelson cutover`). Writes fail, and reads may return stale data",
		Cure:    "If the cutover succeeded, stop this store. Otherwise make sure that the standby is running. The standby then removes the fence",
	},
	{
		Name: KineUnnoted, Severity: Warning,
		Meaning: "Keelson cannot update kine's SQLite file, so a copy of that file lacks the latest writes. On Postgres, Keelson cannot seal kine's old table, so kine may be able to start on the stale data",
		Cure:    "Free up disk space, or fix the permissions. The server retries automatically",
	},
	{
		Name: BuriedWrites, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The continuous backup contains writes that the store no longer has, for example because the store was rolled back. The backup keeps these writes until you decide",
		Cure:    "[Restore the writes, or accept their loss with `keelson backup accept`](../emergencies/data-lost.md#buried-writes)",
	},
	{
		Name: BackupLost, Severity: Critical, OfStore: true, Breaks: []Promise{Restore},
		Meaning: "Backup files were deleted or corrupted, so some points in time can no longer be restored",
		Cure:    "[Put the files back, or accept their loss with `keelson backup accept`](backups.md#if-files-are-lost)",
	},
	{
		Name: BackupRival, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "Another server runs a diverged copy of this store, and writes its backup to the same destination",
		Cure:    "[Stop the server that has the wrong data](backups.md#timelines-gaps-and-rivals)",
	},
	{
		Name: BackupUnencrypted, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The existing continuous backup is encrypted, but this server has no key to encrypt with, so it uploads nothing",
		Cure:    "Restart the server with `--backup-recipient`. To stop encrypting, restart it [with `--backup-unencrypted`](../every-day/backups.md#encrypt-backups)",
	},
	{
		Name: BackupNotShared, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The servers have different backup settings, or the leader's backup does not appear in this server's backup destination. If this server becomes the leader, it continues any older backup of this store in that destination. So it may keep all changes made since that older backup, and they count against the quota",
		Cure:    "Give all servers [the same backup settings and destination](../every-day/backups.md), or fix the leader's uploads",
	},
	{
		Name: BuriedSnapshot, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "A snapshot in the backup contains writes that the store no longer has, for example because the store was rolled back. No old snapshots are deleted until you decide",
		Cure:    "[Restore the snapshot, or accept the loss with `keelson backup accept`](../emergencies/data-lost.md#buried-writes)",
	},
	{
		Name: SnapshotsUnencrypted, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The existing backups are encrypted, but this server has no key to encrypt with, so it takes no snapshots",
		Cure:    "Restart the server with `--backup-recipient`. To stop encrypting, restart it with `--backup-unencrypted`",
	},
	{
		Name: KinePutBack, Severity: Critical, Breaks: []Promise{Restart},
		Meaning: "kine's SQLite file was replaced or removed while the server runs. The server still serves its own data, and no longer updates the file. The next start restores that file, or begins with an empty store, or is refused",
		Cure:    "[Restart the server, or keep the current data with `keelson kine accept`](../advanced/kine.md#back-up-restore-and-reset)",
	},
	{
		Name: StoreFailed, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A host (`keelson host`) cannot load one of its stores, or that store has stopped or rejects all requests",
		Cure:    "Fix the cause that `keelson store show` names, or [restore the store](../advanced/many-stores.md#back-up-and-restore)",
	},
	{
		Name: DamagedEntry, Severity: Critical, Breaks: []Promise{Serves, Restart},
		Meaning: "A host cannot read a store's entry in its catalog, the list of stores and their settings. No client can connect to that store",
		Cure:    "[Restore a copy of the entry, or create the store again](host.md#a-damaged-entry)",
	},
	{
		Name: BackupBehind, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "A host has unloaded (closed) a store, and the store's last writes may not have reached the continuous backup",
		Cure:    "Fix the backup directory or bucket. [The host retries automatically](host.md#loading-and-unloading)",
	},
	{
		Name: CatalogUnsaved, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "A host could not back up a store's entry in its catalog, the list of stores and their settings",
		Cure:    "Fix the backup directory or bucket. The host retries automatically",
	},
	{
		Name: NewerCatalog, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The backup contains a store, or a change to a store's settings, that is missing from the host's catalog (its list of stores)",
		Cure:    "[Bring the store back with `keelson store recover`, or keep the host's state with `keelson store accept`](host.md#if-the-catalog-or-a-store-goes-back)",
	},
	{
		Name: ServerKeyMissing, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A store was recovered from the backup without the private key of its server certificate",
		Cure:    "[Set the certificate and its key again with `keelson store set`](../advanced/many-stores.md#after-a-lost-machine)",
	},
	{
		Name: RivalCluster, Severity: Critical, Breaks: []Promise{Serves, Failover},
		Meaning: "Split brain: the data of a peer has diverged from this member's data",
		Cure:    "[Decide which side to keep](../emergencies/no-leader.md#if-another-member-comes-back)",
	},
	{
		Name: NewerBackup, Severity: Critical,
		Meaning: "An empty server's automatic restore would skip newer data that is elsewhere in the backup, such as in a snapshot. Or the cluster has lost quorum, and the backup is newer than every running member. The server or cluster waits for you to decide",
		Cure:    "[Restore the newer data](../emergencies/data-lost.md#if-the-restore-is-refused), or accept the loss as the message says",
	},
	{
		Name: BackupInUse, Severity: Critical,
		Meaning: "An empty server is waiting to restore a backup, because another server still writes to that backup",
		Cure:    "[Stop the other server](../every-day/backups.md#restore-automatically)",
	},
	{
		Name: SeveralStores, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The backup destination also contains another store's backup, so a restore would not choose this store by default. An empty server with `--restore-if-empty` waits until you choose",
		Cure:    "Choose the store with `--backup-store`, or [retire the other stores' backups](backups.md#several-stores-in-one-destination)",
	},
	{
		Name: Superseded, Severity: Critical, Breaks: []Promise{Serves, Failover},
		Meaning: "The cluster has continued without this member, for example after a recovery or a restore, and their data has diverged. This member keeps its data, and does not serve clients",
		Cure:    "[Discard this member's data with `keelson member accept`, or recover the cluster from this member](../emergencies/no-leader.md#if-another-member-comes-back)",
	},
	{
		Name: DamagedMember, Severity: Critical, Breaks: []Promise{Serves, Restart, Failover},
		Meaning: "A member cannot use its data, which is corrupt or was rolled back. The member keeps the data, because it may be the only or the newest copy. This applies to clusters that use `--peers` or were set up by `keelson init`",
		Cure:    "[Start the other members](../every-day/members.md#if-a-member-reports-damaged_member): this member rejoins once they have a leader that has all of this member's writes. If it does not rejoin, run `keelson repair`, or discard the data with `keelson member accept`",
	},
	{
		Name: WrongVolume, Severity: Critical, Breaks: []Promise{Serves, Restart, Failover},
		Meaning: "The server's data directory belongs to another member",
		Cure:    "Mount each member's volume on the server that it belongs to",
	},
	{
		Name: WritesLost, Severity: Critical,
		Meaning: "Postgres or the Raft log has lost writes that clients had already seen",
		Cure:    "Restore a backup that has the writes, or accept the loss. To accept it, run [`keelson member accept`](../emergencies/damaged.md#if-the-raft-log-has-lost-writes) for a Raft log, [`keelson datastore accept`](../set-up/postgres.md#if-a-failover-has-lost-writes) for Postgres, or [`keelson store accept`](host.md#if-the-catalog-or-a-store-goes-back) on a host",
	},
	{
		Name: CatalogWentBack, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A host's catalog, the list of stores and their settings, was rolled back and has lost changes to a store",
		Cure:    "[Repeat the lost changes, and then run `keelson store accept`](host.md#if-the-catalog-or-a-store-goes-back)",
	},
}
