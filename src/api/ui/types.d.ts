// The messages of the JSON gateway, as far as the console reads them. Only the type checker needs this file.
// The gateway omits empty fields. Numbers of 64 bits are decimal strings, and bytes are base64.

/** A byte string: each character is one byte. Such strings sort as keys do. */
type Bytes = string;
/** The keys from `from` up to, but without, `to`. */
type KeyRange = { from: Bytes; to: Bytes };
/** The ranges are sorted, and do not overlap. */
type Rights = { isRoot: boolean; readable: KeyRange[]; writable: KeyRange[] };
type Content = Node | string | false | undefined;
/** Draws a page, which works until the signal. With `update`, the page stays when its parameters change. */
type Page = (params: URLSearchParams, signal: AbortSignal) => { view: HTMLElement; update?: PageUpdate };
type PageUpdate = (params: URLSearchParams) => void;

type Header = { member_id?: string; cluster_id?: string; revision?: string };
type KeyValue = {
  key: string;
  value?: string;
  create_revision?: string;
  mod_revision: string;
  version?: string;
  lease?: string;
};
type Decoded = { yaml?: string; note?: string; is_secret?: boolean };
type OperationResponse = {
  response_range?: { kvs?: KeyValue[] };
  response_delete_range?: { deleted?: string };
  response_txn?: { succeeded?: boolean };
};
type WatchEvent = { type?: "DELETE"; kv: KeyValue };
type WatchResponse = {
  created?: boolean;
  canceled?: boolean;
  cancel_reason?: string;
  compact_revision?: string;
  events?: WatchEvent[];
};
type Member = { ID: string; name?: string; clientURLs?: string[]; isLearner?: boolean };
type MemberStatus = {
  header: Header;
  version: string;
  leader?: string;
  raftIndex?: string;
  raftTerm?: string;
  raftAppliedIndex?: string;
  dbSize?: string;
  dbSizeInUse?: string;
  errors?: string[];
};
type MoveStatus = { decklog_version?: string; mixed?: string };
type StandbyHealth = { lag_seconds: number; has_diverged: boolean };
type Permission = { permType?: "WRITE" | "READWRITE"; key?: string; range_end?: string };
type Share = { prefix?: string; keys?: string; live_bytes?: string; history_bytes?: string };
type QuotaUse = { prefix: string; used?: string; limit: string; counts_keys?: boolean };
type Traffic = { reads?: string; writes?: string; read_bytes?: string; written_bytes?: string };

/** The response of each path behind `/v3/`. */
type Responses = {
  "auth/authenticate": { token: string };
  "auth/role/get": { perm?: Permission[] };
  "auth/role/list": { roles?: string[] };
  "auth/status": { enabled?: boolean };
  "auth/user/get": { roles?: string[] };
  "auth/user/list": { users?: string[] };
  "cluster/member/list": { members?: Member[] };
  "console/decode": Decoded;
  "console/members": { members?: Survey };
  "console/quotas": { quotas?: QuotaUse[]; more?: string };
  "console/search": { keys?: string[]; next?: string; examined?: string };
  "kv/range": { header: Header; kvs?: KeyValue[]; more?: boolean; count?: string };
  "kv/txn": { succeeded?: boolean; responses?: OperationResponse[] };
  "lease/leases": { leases?: { ID: string }[] };
  "lease/timetolive": { TTL?: string; grantedTTL?: string; keys?: string[] };
  "maintenance/status": MemberStatus;
  "move/status": MoveStatus;
  "usage/load": {
    seconds?: number;
    prefixes?: { prefix?: string; traffic?: Traffic }[];
    clients?: { address?: string; user?: string; traffic?: Traffic }[];
  };
  "usage/space": { total?: Share; children?: Share[]; others?: Share; other_children?: string };
};

/** The answers of the members, by their ids. Only the leader has `lags`, and tells them only to other members. */
type Survey = Record<
  string,
  { status?: MemberStatus; move?: MoveStatus; lags?: Record<string, string>; standby?: StandbyHealth; error?: string }
>;
